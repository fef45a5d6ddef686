//! The claims of all Services, and the file in which they outlive the process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use host::files::damage::{self, FileError, Format};
use pod_rules::host_ports::{Conflict, Port};
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;
use tokio::sync::watch;

use super::claim::Claim;
use crate::plan::ServiceName;

const FORMAT: Format = Format("format", 1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What is known about one Service.
#[derive(Default)]
pub(super) struct ServiceClaims {
    pub uid: String,
    pub claims: BTreeMap<Port, Claim>,
    /// The conflicts in its latest plans, for the node's report. They are not stored.
    pub kept: BTreeSet<Conflict>,
    pub taken: BTreeSet<Conflict>,
}

pub(super) type Claims = BTreeMap<ServiceName, ServiceClaims>;

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    services: Vec<StoredService>,
}

#[derive(Serialize, Deserialize)]
struct StoredService {
    namespace: String,
    name: String,
    uid: String,
    claims: Vec<Claim>,
}

/// A damaged file is set aside, and counts as empty.
pub(super) fn load(path: &Path) -> Result<Claims, FileError> {
    let read = damage::read_json::<Record>(path, Some(FORMAT));
    let record = damage::or_set_aside(read, path.parent().unwrap_or(path))?;

    let mut all = Claims::new();
    for StoredService { namespace, name, uid, claims } in
        record.into_iter().flat_map(|record| record.services)
    {
        let claims = claims.into_iter().map(|claim| (claim.port, claim)).collect_btree();
        all.insert((namespace, name), ServiceClaims { uid, claims, ..ServiceClaims::default() });
    }
    Ok(all)
}

pub(super) fn encode(all: &Claims) -> Vec<u8> {
    let mut services = Vec::new();
    for ((namespace, name), service) in all {
        services.push(StoredService {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: service.uid.clone(),
            claims: service.claims.values().cloned().collect(),
        });
    }
    serde_json::to_vec(&Record { format: FORMAT.1, services }).expect("strings and numbers have a JSON form")
}

/// Writes each new encoding, until its sender is dropped. A task of its own keeps a slow disk from delaying packet rules.
pub(super) async fn keep_saved(path: PathBuf, mut encoded: watch::Receiver<Vec<u8>>) {
    let mut is_failing = false;
    loop {
        tokio::select! {
            changed = encoded.changed() => if changed.is_err() {
                return;
            },
            () = tokio::time::sleep(RETRY_INTERVAL), if is_failing => {}
        }

        let bytes = damage::with_checksum(encoded.borrow_and_update().clone());
        let outcome = host::files::write_atomic(&path, &bytes, 0o600);
        if let Err(error) = &outcome
            && !is_failing
        {
            tracing::warn!(%error, path = %path.display(), "failed to record who has the host's ports; retrying");
        }
        is_failing = outcome.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read() {
        let fixture = "../../testing/e2e/fixtures/node-state/host-ports.json";
        let text = include_str!("../../../../testing/e2e/fixtures/node-state/host-ports.json");
        let all = load(&Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture)).unwrap();

        let claims = &all[&("shop".to_owned(), "git".to_owned())].claims;
        assert_eq!(Vec::from_iter(claims.values().map(|claim| claim.held().count())), [1, 0]);
        assert_eq!(String::from_utf8(encode(&all)).unwrap(), text.trim());
    }
}
