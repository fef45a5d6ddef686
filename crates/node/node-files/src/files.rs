//! File operations of a node. For most, a missing file is not an error.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use host::files::damage::{self, FileError};
use offload::PathExt;
use small_code::StableSort;

use crate::io_error::NodeIoError;

/// Creates one of the kubelet's own directories, with its parents.
pub fn create_dir(path: &Path, mode: u32) -> Result<(), NodeIoError> {
    host::files::create_dir(path, mode).map_err(NodeIoError::during("create", path))
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match offload::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Writes a private JSON record with a checksum.
pub fn write_record(path: &Path, record: &impl serde::Serialize) -> io::Result<()> {
    let bytes = damage::with_checksum(serde_json::to_vec(record)?);
    Ok(host::files::write_atomic(path, &bytes, 0o600).map_err(FileError::access(path))?)
}

/// Reads a record of something that running pods use; `None` if it is missing.
pub fn read_record_in_use<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    damage::read_json(path, None).map_err(|error| match error {
        FileError::Damaged { .. } => io::Error::new(
            ErrorKind::InvalidData,
            format!("{error}; run `skiff stop` or reboot, and the next start rebuilds it"),
        ),
        _ => error.into(),
    })
}

/// The entries of a directory, sorted; none if it does not exist.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match offload::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    paths.stable_sort();
    Ok(paths)
}

/// Removes dangling links.
pub fn remove_dead_links(directory: &Path) -> io::Result<()> {
    for link in list(directory)? {
        if link.is_link() && !link.is_present() {
            remove_file(&link)?;
        }
    }
    Ok(())
}
