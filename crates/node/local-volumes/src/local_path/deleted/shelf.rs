//! The directory in which one base directory's deleted volumes are kept. Every call blocks.
//!
//! Each has a directory that is named by its ID, with the file `record.json` and the volume as `data`. The record is synced before
//! the volume is renamed, and the volume is renamed again before its first file is erased. So after a power cut, `data` is complete
//! wherever it exists, and an entry that stays without it is only to be removed.

use std::io;
use std::path::{Path, PathBuf};

use offload::PathExt;
use pod_rules::deleted_volumes::DeletedVolume;
use pod_rules::path_pattern::DELETED_DIRECTORY;
use serde::{Deserialize, Serialize};

use crate::local_path::directories::{check_own, create_private, rename_durably, sync_directory};
use crate::local_path::quota;

const FORMAT: u32 = 1;
const RECORD: &str = "record.json";
const DATA: &str = "data";
const ERASING: &str = "gone";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// 0 if the file cannot be read.
    format: u32,
    /// Orders a node's deleted volumes, whatever its clock says.
    pub sequence: u64,
    pub volume: DeletedVolume,
}

impl Record {
    pub fn new(sequence: u64, volume: DeletedVolume) -> Self {
        Self { format: FORMAT, sequence, volume }
    }
}

/// The directory of one deleted volume.
pub(super) struct Entry(PathBuf);

/// The IDs in a base directory.
pub(super) fn list(base: &Path) -> io::Result<Vec<String>> {
    let shelf = base.join(DELETED_DIRECTORY);
    if !check_own(base, &shelf)? {
        return Ok(Vec::new());
    }

    let entries = node_files::files::list(&shelf)?;
    let names = entries.iter().filter_map(|entry| entry.file_name()?.to_str());
    // Whatever else an administrator has put here is left alone.
    Ok(names.filter(|name| is_id(name)).map(str::to_owned).collect())
}

pub(super) const ID_LENGTH: usize = 10;

fn is_id(name: &str) -> bool {
    name.len() == ID_LENGTH
        && name.bytes().all(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit())
}

impl Entry {
    pub fn new(base: &Path, id: &str) -> Self {
        Self(base.join(DELETED_DIRECTORY).join(id))
    }

    /// Moves `directory` here. It stays on its file system, and keeps its project quota.
    pub fn create(base: &Path, record: &Record, directory: &Path) -> io::Result<()> {
        let shelf = create_private(base, DELETED_DIRECTORY)?;
        let entry = Self::new(base, &record.volume.id);
        offload::fs::create_dir(&entry.0)?;

        entry.write_record(record)?;
        sync_directory(&shelf)?;
        rename_durably(directory, &entry.data())
    }

    pub fn data(&self) -> PathBuf {
        self.0.join(DATA)
    }

    pub fn is_there(&self) -> io::Result<bool> {
        crate::local_path::exists(&self.0)
    }

    pub fn has_data(&self) -> io::Result<bool> {
        match self.data().lstat() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Whether a purge has begun.
    pub fn is_condemned(&self) -> io::Result<bool> {
        crate::local_path::exists(&self.0.join(ERASING))
    }

    /// Files with a damaged record, or one of a later release, are kept as those of an unknown volume.
    pub fn read_record(&self) -> Record {
        let bytes = offload::fs::read(self.0.join(RECORD));
        let mut record = match bytes.and_then(|bytes| Ok(serde_json::from_slice::<Record>(&bytes)?)) {
            Ok(record) if record.format == FORMAT => record,
            other => {
                let error =
                    other.map_or_else(|error| error.to_string(), |_| "its format is unknown".to_owned());
                tracing::warn!(directory = %self.0.display(), error, "failed to read the record of a deleted volume");
                Record::default()
            }
        };
        record.volume.id = self.0.file_name().unwrap_or_default().to_string_lossy().into_owned();
        record
    }

    /// One that could not be read is never overwritten.
    pub fn write_record(&self, record: &Record) -> io::Result<()> {
        if record.format != FORMAT {
            return Ok(());
        }
        host::files::write_atomic(&self.0.join(RECORD), &serde_json::to_vec(record)?, 0o600)
    }

    /// From here on, the files are never returned.
    pub fn condemn(&self) -> io::Result<()> {
        if !self.has_data()? {
            return Ok(());
        }

        match rename_durably(&self.data(), &self.0.join(ERASING)) {
            // Some file systems need space even for this. Without a record, the rest is no PVC's.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                node_files::files::remove_file(&self.0.join(RECORD))?;
                sync_directory(&self.0)
            }
            renamed => renamed,
        }
    }

    pub fn erase(&self) -> io::Result<()> {
        for name in [DATA, ERASING] {
            quota::erase(&self.0.join(name))?;
        }
        host::files::remove::remove_tree(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written() {
        let fixture =
            include_str!("../../../../../testing/e2e/fixtures/node-state/deleted-volume-record.json");
        let record: Record = serde_json::from_str(fixture).expect("a record");

        assert_eq!((record.format, record.sequence, record.volume.kept_seconds), (FORMAT, 3, 3600));
        assert_eq!(serde_json::to_string(&record).expect("JSON"), fixture.trim_end());
    }
}
