//! Remembers the mount points on which data has been, so that a disk that is not mounted is noticed.
//!
//! Without its disk, a mount point is an ordinary directory, and whatever is created there lands on the disk below it. Each known
//! mount point has a file of its own, so an administrator retires a disk by removing that.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use offload::PathExt;

use crate::mount::bind_mounts::is_mount_point;

const FORMAT: u32 = 1;
/// What is below these does not outlast a reboot, or is mounted by the programs that use it.
const VOLATILE: [&str; 7] = ["/dev", "/etc", "/opt/cni", "/proc", "/run", "/sys", "/var/run"];
/// Where desktops mount disks.
const REMOVABLE_MEDIA: &str = "/run/media";

/// Whether a path belongs to the running system, and so holds no data that could go missing.
#[must_use]
pub fn is_volatile(path: &Path) -> bool {
    VOLATILE.iter().any(|directory| path.starts_with(directory)) && !path.starts_with(REMOVABLE_MEDIA)
}

/// A known mount point at which nothing is mounted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("nothing is mounted at {}, where its disk was; if that disk is gone for good, remove {}", at.display(), record.display())]
pub struct MissingMount {
    /// The mount point.
    pub at: PathBuf,
    /// The file that makes it known.
    pub record: PathBuf,
}

/// A directory of records.
#[derive(Debug, Clone)]
pub struct KnownMounts {
    directory: PathBuf,
    owner: PathBuf,
}

impl KnownMounts {
    /// The records in `directory`, which is created with the first one.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into(), owner: PathBuf::new() }
    }

    /// Only the records of `owner`, in a directory that several share.
    #[must_use]
    pub fn owned_by(self, owner: &Path) -> Self {
        Self { owner: owner.components().collect(), ..self }
    }

    /// The known mount point that `path` is below, if its disk is missing. The path need not exist.
    pub fn find_missing(&self, path: &Path) -> io::Result<Option<MissingMount>> {
        for at in resolve(path)?.ancestors() {
            if is_mounted(at)? {
                break;
            }

            let record = self.record_of(at);
            if record.is_present() {
                return Ok(Some(MissingMount { at: at.to_owned(), record }));
            }
        }
        Ok(None)
    }

    /// The mount point that `path` is below now, and its record, if it is known.
    pub fn find_mounted(&self, path: &Path) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let path = resolve(path)?;
        let found = innermost_mount_point(&path)?.map(|at| (at.to_owned(), self.record_of(at)));
        Ok(found.filter(|(_, record)| record.is_present()))
    }

    /// The contents of a record. Its owner may add fields.
    #[must_use]
    pub fn describe(at: &Path) -> serde_json::Value {
        serde_json::json!({"format": FORMAT, "mountPoint": at.to_string_lossy()})
    }

    /// Makes the mount point that `path` is below known. That of the records themselves cannot be missing while they are read.
    pub fn remember(&self, path: &Path) -> io::Result<()> {
        let path = resolve(path)?;
        let Some(at) = innermost_mount_point(&path)? else { return Ok(()) };
        let record = self.record_of(at);
        if is_volatile(at)
            || record.is_present()
            || innermost_mount_point(&resolve(&self.directory)?)? == Some(at)
        {
            return Ok(());
        }

        crate::files::create_dir_if_missing(&self.directory, 0o700)?;
        crate::files::write_atomic(&record, Self::describe(at).to_string().as_bytes(), 0o600)
    }

    /// Removes the records of the mount points above `path`, and the directory if that leaves it empty.
    pub fn forget(&self, path: &Path) -> io::Result<()> {
        for record in resolve(path)?.ancestors().map(|at| self.record_of(at)) {
            if record.is_present() {
                offload::fs::remove_file(record)?;
            }
        }

        if self.directory.entries().is_ok_and(|mut entries| entries.next().is_none()) {
            offload::fs::remove_dir(&self.directory)?;
        }
        Ok(())
    }

    /// The name alone counts, so a damaged record still protects.
    fn record_of(&self, at: &Path) -> PathBuf {
        let key = [self.owner.as_os_str().as_encoded_bytes(), at.as_os_str().as_encoded_bytes()].join(&0);
        let digest = ring::digest::digest(&ring::digest::SHA256, &key);
        let name = hex::encode(&digest.as_ref()[..8]);
        self.directory.join(name)
    }
}

/// A path that cannot be resolved, such as a symlink into a missing disk, cannot be created either, which its user reports.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    crate::files::paths::resolve(path).or_else(|_| std::path::absolute(path))
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    match is_mount_point(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        outcome => outcome,
    }
}

/// `None` on the root file system.
fn innermost_mount_point(path: &Path) -> io::Result<Option<&Path>> {
    for at in path.ancestors() {
        if is_mounted(at)? {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

// Tests with real mounts are end-to-end, in `operations/missing_disks.rs`.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_shows_a_missing_disk_to_its_owner_until_it_is_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let known = KnownMounts::new(directory.path().join("known"));
        let volume = Path::new("/no-such-disk/volumes/db");
        assert_eq!(known.find_missing(volume).expect("no record"), None);

        let record = directory.path().join("known/78c2cb5938aa5d9e");
        std::fs::create_dir(directory.path().join("known")).expect("a directory");
        std::fs::write(&record, r#"{"format":1,"mountPoint":"/no-such-disk"}"#).expect("a record");
        let missing = MissingMount { at: "/no-such-disk".into(), record };
        assert_eq!(known.find_missing(volume).expect("a record"), Some(missing));
        assert_eq!(known.find_missing("/no-such-disk-2".as_ref()).expect("another path"), None);
        assert_eq!(known.clone().owned_by(volume).find_missing(volume).expect("another owner"), None);

        known.forget(volume).expect("removed");
        assert!(!directory.path().join("known").exists());
    }
}
