//! Keeps the manifests of the snapshots that this node has taken. They are a cache: without its parent's, a backup reads all files.
//!
//! They hold only until the next boot. After a power cut, a file can have new contents and its old ctime: `fdatasync` does not
//! save times.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use file_tree::Manifest;

use super::instant::Snapshot;
use crate::repository::is_id;

/// Below the data directory. It has a directory for each PV, with a file for each snapshot and boot.
const DIRECTORY: &str = "agent/volume-manifests";
/// A volume without a backup for this long has probably been moved or deleted.
const MAX_AGE: Duration = Duration::from_hours(40 * 24);

/// Those of one PV. Every function blocks.
#[derive(Clone)]
pub struct Manifests {
    all: PathBuf,
    own: PathBuf,
    boot_id: String,
}

impl Manifests {
    pub fn new(data_dir: &Path, volume: &str, boot_id: String) -> Manifests {
        let all = data_dir.join(DIRECTORY);
        Manifests { own: all.join(volume), all, boot_id }
    }

    fn path_of(&self, id: &str) -> PathBuf {
        self.own.join(format!("{id}.{}", self.boot_id))
    }

    pub fn load(&self, id: &str) -> Option<Snapshot> {
        if !is_id(id) {
            return None;
        }

        let read = offload::fs::read(self.path_of(id)).context("it has no manifest from this boot");
        match read.and_then(|bytes| Manifest::decode(&bytes).context("its manifest is damaged")) {
            Ok(manifest) => Some(Snapshot { id: id.to_owned(), manifest: Arc::new(manifest) }),
            Err(error) => {
                tracing::info!(parent = id, reason = format!("{error:#}"), "a backup reads all files");
                None
            }
        }
    }

    /// The parent's stays, since the server may yet fail to save the new snapshot.
    pub fn store(&self, snapshot: &Snapshot, parent: Option<&str>) -> Result<()> {
        offload::fs::create_dir_all_with_mode(&self.own, 0o700)?;
        for entry in offload::fs::read_dir(&self.own)? {
            let path = entry?.path();
            if parent.is_none_or(|parent| path != self.path_of(parent)) {
                offload::fs::remove_file(path)?;
            }
        }
        // It has a checksum, and so needs no sync.
        offload::fs::write(self.path_of(&snapshot.id), snapshot.manifest.encode())?;

        let now = offload::fs::metadata(&self.own)?.modified()?;
        for entry in offload::fs::read_dir(&self.all)? {
            let path = entry?.path();
            if now.duration_since(offload::fs::metadata(&path)?.modified()?).is_ok_and(|age| age > MAX_AGE) {
                host::files::remove::remove_tree(&path)?;
            }
        }
        Ok(())
    }
}
