//! File operations for which a missing file is not an error.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use small_code::StableSort;

pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match offload::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The entries of a directory, sorted; none if it does not exist.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match offload::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    paths.stable_sort();
    Ok(paths)
}

/// Reads a JSON record whose field `format` must have this value; `None` if the file is missing.
pub(crate) fn read_versioned<T: serde::de::DeserializeOwned>(
    path: &Path,
    format: u32,
) -> io::Result<Option<T>> {
    let bytes = match offload::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };

    let record: serde_json::Value = serde_json::from_slice(&bytes)?;
    if record["format"] != format {
        let message =
            format!("it has format {}, and this version of Skiff reads format {format}", record["format"]);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(Some(serde_json::from_value(record)?))
}
