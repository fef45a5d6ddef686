//! Stores incidents, so that neither a restart nor another server repeats their messages.
//!
//! The cluster's are below a key of the store, where no admission webhook or quota is in their way, and which no snapshot has.
//! Those about the store itself are in a file of each server.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use small_code::StableSort;
use store::{ListOptions, Store, Txn};

use crate::incidents::Incident;

/// Followed by an incident's ID.
const PREFIX: &str = "/skiff/cluster/notifications/";
const FORMAT: u32 = 1;

/// The content of a key, with one incident, or of the file.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    incidents: Vec<Incident>,
}

fn encode(incidents: &[Incident]) -> Result<Vec<u8>> {
    Ok(serde_json::to_vec(&Record { format: FORMAT, incidents: incidents.to_vec() })?)
}

fn decode(bytes: &[u8]) -> Result<Vec<Incident>> {
    let record: Record = serde_json::from_slice(bytes)?;
    ensure!(record.format == FORMAT, "it has the unknown format {}", record.format);
    Ok(record.incidents)
}

/// A message that is repeated does less harm than a server that sends none.
fn decode_or_skip(bytes: &[u8], place: &str) -> Vec<Incident> {
    decode(bytes).unwrap_or_else(|error| {
        tracing::warn!(%error, place, "skipping an invalid record of notifications; its problem may be sent again");
        Vec::new()
    })
}

pub enum Journal {
    Store(Arc<dyn Store>),
    File(PathBuf),
}

impl Journal {
    /// Oldest first.
    pub async fn load(&self) -> Result<Vec<Incident>> {
        let mut incidents = Vec::new();
        match self {
            Journal::Store(store) => {
                for item in store.list(PREFIX, ListOptions::default()).await?.items {
                    incidents.extend(decode_or_skip(&item.value, &item.key));
                }
            }
            Journal::File(path) => match offload::fs::read(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                read => {
                    let place = path.display().to_string();
                    incidents =
                        decode_or_skip(&read.with_context(|| format!("cannot read {place}"))?, &place);
                }
            },
        }

        incidents.stable_sort_by_key(|incident| incident.since);
        Ok(incidents)
    }

    /// Writes what differs from the incidents that it has `saved` before.
    pub async fn save(&self, saved: &[Incident], current: &[Incident]) -> Result<()> {
        let store = match self {
            Journal::Store(store) => store,
            Journal::File(path) => {
                let written = host::files::write_atomic(path, &encode(current)?, 0o600);
                return written.with_context(|| format!("cannot write {}", path.display()));
            }
        };

        for changed in current.iter().filter(|incident| !saved.contains(incident)) {
            let value = encode(std::slice::from_ref(changed))?;
            store.commit(Txn::new().put(format!("{PREFIX}{}", changed.id), value)).await?;
        }
        for removed in saved.iter().filter(|old| current.iter().all(|incident| incident.id != old.id)) {
            store.commit(Txn::new().delete(format!("{PREFIX}{}", removed.id))).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incidents::tests::incident;
    use crate::incidents::{Severity, Status};

    #[test]
    fn format_1_is_read() {
        let stored = include_bytes!("../../../testing/e2e/fixtures/notifications.json");
        let expected = Incident { delivered: Some(Status::Firing(Severity::Problem)), ..incident("web") };
        assert_eq!(decode(stored).expect("a record"), [expected]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_torn_file_does_not_end_notifications() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notifications.json");
        let journal = Journal::File(path.clone());

        journal.save(&[], &[incident("web")]).await.expect("saved");
        assert_eq!(journal.load().await.expect("loaded"), [incident("web")]);

        offload::fs::write(path, "{\"form").expect("written");
        assert_eq!(journal.load().await.expect("loaded"), []);
    }
}
