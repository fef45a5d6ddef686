//! File names in the store's directory, and atomic creation: write under a temporary name, sync, rename, sync the
//! directory. A file with its final name is therefore always complete.

use std::io;

use small_code::StableSort;

use crate::disk::{Disk, DiskFile};
use crate::error::{StoreError, is_disk_full};
use crate::revision::Revision;

pub(crate) fn segment_name(first: Revision) -> String {
    format!("{first:020}.log")
}

pub(crate) fn snapshot_name(revision: Revision) -> String {
    format!("{revision:020}.snap")
}

pub(crate) fn temporary_name(name: &str) -> String {
    format!("{name}.tmp")
}

/// The store's files, classified by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// First revisions, ascending.
    pub(crate) segments: Vec<Revision>,
    /// Revisions, ascending.
    pub(crate) snapshots: Vec<Revision>,
    /// Left over from a crash.
    pub(crate) temporary: Vec<String>,
}

/// Lists and classifies the store's files.
pub(crate) fn list(disk: &dyn Disk) -> Result<Listing, StoreError> {
    disk.list()
        .map(classify_names)
        .map_err(|error| StoreError::io(format!("listing {}", disk.describe("")), error))
}

fn classify_names(names: Vec<String>) -> Listing {
    let mut listing = Listing::default();
    for name in names {
        if let Some(first) = name.strip_suffix(".log").and_then(parse_revision) {
            listing.segments.push(first);
        } else if let Some(revision) = name.strip_suffix(".snap").and_then(parse_revision) {
            listing.snapshots.push(revision);
        } else if name.ends_with(".tmp") {
            listing.temporary.push(name);
        }
    }

    listing.segments.stable_sort();
    listing.snapshots.stable_sort();
    listing
}

fn parse_revision(text: &str) -> Option<Revision> {
    if text.len() == 20 && text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

pub(crate) fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Durably renames a complete file to its final name.
pub(crate) fn publish(
    disk: &dyn Disk,
    mut file: Box<dyn DiskFile>,
    name: &str,
) -> Result<Box<dyn DiskFile>, StoreError> {
    let temporary = temporary_name(name);
    sync(disk, &mut *file, &temporary)?;
    disk.rename(&temporary, name)
        .map_err(|error| write_error(format!("renaming to {}", disk.describe(name)), error))?;
    sync_directory(disk)?;
    Ok(file)
}

/// Syncs a file. A failure is final: the kernel may have dropped the pages that it could not write.
pub(crate) fn sync(disk: &dyn Disk, file: &mut dyn DiskFile, name: &str) -> Result<(), StoreError> {
    file.sync()
        .map_err(|error| StoreError::stopped(format!("fsync of {} failed: {error}", disk.describe(name))))
}

/// Syncs the directory, with the same consequence.
pub(crate) fn sync_directory(disk: &dyn Disk) -> Result<(), StoreError> {
    disk.sync_directory()
        .map_err(|error| StoreError::stopped(format!("fsync of {} failed: {error}", disk.describe(""))))
}

/// Classifies a failed write as a full disk or as a permanent error.
pub(crate) fn write_error(doing: impl Into<String>, error: io::Error) -> StoreError {
    if is_disk_full(&error) {
        StoreError::DiskFull(doing.into())
    } else {
        StoreError::io(doing.into(), error)
    }
}

/// Removes files that are no longer needed. What a crash leaves of this is harmless and removed at the next start.
pub(crate) fn remove(disk: &dyn Disk, names: &[String]) -> Result<(), StoreError> {
    for name in names {
        if let Err(error) = disk.remove(name)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(write_error(format!("removing {}", disk.describe(name)), error));
        }
    }
    if names.is_empty() { Ok(()) } else { sync_directory(disk) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_classified() {
        let names = [
            snapshot_name(30),
            segment_name(7),
            segment_name(31),
            temporary_name(&snapshot_name(40)),
            "LOCK".into(),
            "7.log".into(),
        ];
        let listing = classify_names(names.to_vec());
        assert_eq!(listing.segments, [7, 31]);
        assert_eq!(listing.snapshots, [30]);
        assert_eq!(listing.temporary, [temporary_name(&snapshot_name(40))]);
    }
}
