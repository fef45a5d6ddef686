//! A server's own copy of which users and Nodes were removed, so that a restore does not let them in again (docs/adr/0053).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use apiserver::access::RemovalJournal;
use data_dir::checks::{self, StoreKind};
use data_dir::layout::{REMOVALS, REMOVALS_GAP};
use host::files::damage::{self, FileError, Format};
use offload::PathExt;
use pki::access::AccessRecords;
use serde::{Deserialize, Serialize};

use crate::record::ServerRecord;
use crate::support::sync_directory;

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// The fingerprint of the cluster's first CA. Another cluster may have users and nodes with the same names.
    authority: String,
    removals: AccessRecords,
}

fn read(data_dir: &Path) -> Result<Option<Stored>, FileError> {
    damage::read_json(&data_dir.join(REMOVALS), Some(Format("format", FORMAT)))
}

/// The removals in a data directory. They are in no snapshot.
#[derive(Debug)]
pub struct RemovalsFile {
    data_dir: PathBuf,
    authority: String,
}

impl RemovalsFile {
    /// `original_ca` is the cluster's first CA, in PEM.
    pub fn new(data_dir: &Path, original_ca: &str) -> RemovalsFile {
        RemovalsFile { data_dir: data_dir.to_owned(), authority: join::authority::fingerprint(original_ca) }
    }
}

impl RemovalJournal for RemovalsFile {
    fn load(&self) -> Result<AccessRecords> {
        let stored = damage::or_set_aside(read(&self.data_dir), &self.data_dir.join("server"))?;
        let own = stored.filter(|stored| stored.authority == self.authority);
        Ok(own.map(|stored| stored.removals).unwrap_or_default())
    }

    fn save(&self, removals: &AccessRecords) -> Result<()> {
        let stored = Stored { format: FORMAT, authority: self.authority.clone(), removals: removals.clone() };
        let text = String::from_utf8(damage::with_checksum(serde_json::to_vec(&stored)?))?;
        Ok(pki::write_if_changed(&self.data_dir.join(REMOVALS), &text)?)
    }

    fn has_gap(&self) -> bool {
        self.data_dir.join(REMOVALS_GAP).is_present()
    }

    fn close_gap(&self) -> Result<()> {
        let path = self.data_dir.join(REMOVALS_GAP);
        offload::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        sync_directory(&self.data_dir.join("server"))
    }
}

/// Call it before a restore changes the directory. Unless this machine knows every removal since the snapshot of `cluster`, the
/// next start suspends all users. Returns whether it will.
pub(crate) fn mark_gap(data_dir: &Path, cluster: Option<&str>) -> Result<bool> {
    let own_cluster = ServerRecord::read(data_dir).and_then(|record| record.cluster);
    let is_same_cluster = cluster.is_some() && own_cluster.as_deref() == cluster;
    // One of several servers may have been off during a removal.
    let was_only_server = matches!(checks::recorded_store(data_dir), Ok(Some(StoreKind::Embedded)));

    let marker = data_dir.join(REMOVALS_GAP);
    if !(is_same_cluster && was_only_server && matches!(read(data_dir), Ok(Some(_)))) {
        pki::write_private(&marker, b"1\n")?;
    }
    Ok(marker.is_present())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written_and_belongs_to_one_cluster() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(REMOVALS);
        let fixture = include_str!("../../../testing/e2e/fixtures/access/removals.json");
        pki::write_private(&path, fixture.as_bytes()).expect("written");
        let file =
            |authority: &str| RemovalsFile { data_dir: directory.path().into(), authority: authority.into() };

        assert!(file("another").load().expect("readable").is_empty());
        let removals = file("0123abcd").load().expect("readable");
        assert_eq!(removals["ann"].removed, Some(1_800_000_000));

        file("0123abcd").save(&removals).expect("saved");
        assert_eq!(std::fs::read(&path).expect("a file"), damage::with_checksum(fixture.trim_end().into()));
    }
}
