//! Keeps the manifests of the snapshots that this node has taken. They are a cache: without its parent's, a backup reads all files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use file_tree::Manifest;

use super::instant::Snapshot;
use crate::repository::is_id;

/// Below the data directory. It has a directory for each PV, with a file for each snapshot.
const DIRECTORY: &str = "agent/volume-manifests";
/// A volume without a backup for this long has probably been moved or deleted.
const MAX_AGE: Duration = Duration::from_hours(40 * 24);

/// Those of one PV. Every function blocks.
#[derive(Clone)]
pub struct Manifests {
    all: PathBuf,
    own: PathBuf,
}

impl Manifests {
    pub fn new(data_dir: &Path, volume: &str) -> Manifests {
        let all = data_dir.join(DIRECTORY);
        Manifests { own: all.join(volume), all }
    }

    pub fn load(&self, id: &str) -> Option<Snapshot> {
        if !is_id(id) {
            return None;
        }

        let read = offload::fs::read(self.own.join(id)).context("cannot read its manifest");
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
            let entry = entry?;
            if entry.file_name().to_str() != parent {
                offload::fs::remove_file(entry.path())?;
            }
        }
        // It has a checksum, and so needs no sync.
        offload::fs::write(self.own.join(&snapshot.id), snapshot.manifest.encode())?;

        let now = offload::fs::metadata(&self.own)?.modified()?;
        for entry in offload::fs::read_dir(&self.all)? {
            let path = entry?.path();
            if now.duration_since(offload::fs::metadata(&path)?.modified()?).is_ok_and(|age| age > MAX_AGE) {
                host::remove::remove_tree(&path)?;
            }
        }
        Ok(())
    }
}
