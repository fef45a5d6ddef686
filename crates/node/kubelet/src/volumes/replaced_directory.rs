//! Notices a volume's directory that has been replaced by one that lacks files, as an interrupted copy to another disk leaves it.
//!
//! A directory is known by its birth time, which a rename and a remount keep, and which no copy can set. So a pod may empty its
//! volume, and a complete copy is accepted by itself. The node's [`local_volumes::volume_inventory`] shows a partial copy. That may be old,
//! or lost with the disk, so the PVC has the birth time too, which shows a copy without any file.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use api_machinery::clock::rfc3339;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use local_volumes::volume_inventory::Comparison;
use offload::PathExt;
use offload::fs::DirEntry;
use pod_rules::volume_data::{self, INITIALIZED};
use serde_json::{Value, json};

/// With more directories than this before the first file, a tree counts as one without files.
const MAX_DIRECTORIES: usize = 100_000;
/// A copy that has written nothing for this long counts as complete.
const QUIET_SECONDS: u64 = 10;

/// What is known of the directory that a volume has used. Times are in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UsedDirectory {
    BornAt(i64),
    /// Its birth time was not recorded, but it existed then.
    ExistedAt(i64),
}

/// When a directory was created. `None` for anything else, and on a file system that does not keep that time.
pub fn birth_time(path: &Path) -> Option<Timestamp> {
    let metadata = path.stat().ok().filter(offload::fs::Metadata::is_dir)?;
    let second = Timestamp::try_from(metadata.created().ok()?).ok()?.as_second();
    // The API's times have whole seconds.
    Timestamp::from_second(second).ok()
}

pub(super) fn describe_place(node: &str, path: &Path) -> String {
    format!("path {path:?} on node {node}")
}

/// The birth time that a PVC has recorded, if that is of this node and path.
pub fn recorded_birth(claim: &PersistentVolumeClaim, node: &str, path: &Path) -> Option<Timestamp> {
    let condition = volume_data::condition(claim, INITIALIZED)?;
    let born = condition.last_probe_time.as_ref()?.0;
    (condition.message == Some(describe_place(node, path))).then_some(born)
}

/// The fields of [`INITIALIZED`] that record a directory.
pub fn birth_record(node: &str, path: &Path, born: Timestamp) -> Value {
    json!({"type": INITIALIZED, "lastProbeTime": rfc3339(born), "message": describe_place(node, path)})
}

/// What `path` lacks, as the end of a sentence, if it is another directory than the one that was used.
pub(crate) fn find_lack(
    path: &Path,
    comparison: &Comparison,
    used: Option<UsedDirectory>,
) -> io::Result<Option<String>> {
    let is_suspect = match comparison {
        Comparison::Same | Comparison::ExactCopy => false,
        Comparison::Unknown | Comparison::Other => used.is_some_and(|used| is_replaced(path, used)),
        Comparison::Incomplete { .. } => true,
    };

    // rsync creates links and devices together with the directories, before it copies any data.
    let is_file = |entry: &DirEntry| Ok(entry.file_type()?.is_file());
    if is_suspect && !offload::in_place(|| any_entry(path, &is_file))? {
        return Ok(Some("has no files".to_owned()));
    }

    let Comparison::Incomplete { directory, found, expected } = comparison else { return Ok(None) };
    Ok(Some(format!("has {found} of {expected} entries in {:?}", Path::new("/").join(directory))))
}

/// Whether something in `path` has just been written, as by a copy that is being resumed.
pub(super) fn is_changing(path: &Path, now: Timestamp) -> io::Result<bool> {
    let is_recent = |entry: &DirEntry| match offload::fs::symlink_metadata(entry.path()) {
        Ok(metadata) => Ok(metadata.ctime().abs_diff(now.as_second()) < QUIET_SECONDS),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    };
    offload::in_place(|| any_entry(path, &is_recent))
}

pub(super) fn is_replaced(path: &Path, used: UsedDirectory) -> bool {
    birth_time(path).is_some_and(|born| match used {
        UsedDirectory::BornAt(second) => born.as_second() != second,
        UsedDirectory::ExistedAt(second) => born.as_second() > second,
    })
}

/// Whether an entry of a tree matches. No link is followed.
fn any_entry(root: &Path, matches: &dyn Fn(&DirEntry) -> io::Result<bool>) -> io::Result<bool> {
    let mut pending = VecDeque::from([root.to_owned()]);
    let mut found = 0;
    while let Some(directory) = pending.pop_front() {
        let entries = match directory.entries() {
            // Such as `lost+found` without root, or what a running pod has just removed.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => {
                continue;
            }
            entries => entries?,
        };

        for entry in entries {
            let entry = entry?;
            if matches(&entry)? {
                return Ok(true);
            }
            if entry.file_type()?.is_dir() && found < MAX_DIRECTORIES {
                found += 1;
                pending.push_back(entry.path());
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_directory_without_files_counts() {
        let volume = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(volume.path().join("base/1")).expect("directories");
        std::os::unix::fs::symlink("/etc/passwd", volume.path().join("link")).expect("a link");
        let born = birth_time(volume.path()).expect("the file system keeps birth times").as_second();
        let counts =
            |used| find_lack(volume.path(), &Comparison::Unknown, Some(used)).expect("readable").is_some();

        assert!(!counts(UsedDirectory::BornAt(born)) && !counts(UsedDirectory::ExistedAt(born)));
        assert!(counts(UsedDirectory::BornAt(born - 1)) && counts(UsedDirectory::ExistedAt(born - 1)));
        assert!(counts(UsedDirectory::BornAt(born + 1)), "a copy that was made on a clock that is behind");
        for known in [Comparison::Same, Comparison::ExactCopy] {
            let lack = find_lack(volume.path(), &known, Some(UsedDirectory::BornAt(born - 1)));
            assert_eq!(lack.expect("readable"), None, "{known:?}");
        }

        std::fs::write(volume.path().join("base/1/table"), "rows").expect("a file");
        assert!(!counts(UsedDirectory::BornAt(born - 1)));

        let written = volume.path().join("base/1/table").stat().expect("a file").ctime();
        let is_changing_at = |second| {
            let now = Timestamp::from_second(second).expect("a time");
            is_changing(volume.path(), now).expect("readable")
        };
        assert!(is_changing_at(written + 9) && !is_changing_at(written + 10));
    }
}
