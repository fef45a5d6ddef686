//! Replaces a file atomically and durably, also while other threads or processes replace it.
//!
//! All writers of a file use one temporary name, so that crashes leave at most one file behind. Only the holder of a temporary
//! file's lock may rename or remove it. A file that is not locked is thus a leftover.

use std::io::{Error, ErrorKind, Result, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::fs::{self, File, Permissions, TryLockError};
use crate::hand_off::in_place;

/// Other users cannot open a file with this mode, and so cannot lock it.
const PRIVATE: u32 = 0o600;
/// A minute in all, since the other writer may wait for a slow disk.
const ATTEMPTS: u32 = 6000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Writes `temporary`, which must be in the directory of `path`, and renames it to `path`. After a crash, `path` has the old
/// contents or the new.
pub fn replace_file(path: &Path, temporary: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    in_place(|| {
        let mut file = create_locked(temporary)?;
        if let Err(error) = fill(&mut file, bytes, mode) {
            // A partial file would hold on to the last free blocks.
            fs::remove_file(temporary)?;
            return Err(error);
        }

        fs::rename(temporary, path)?;
        drop(file);

        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    })
}

fn fill(file: &mut File, bytes: &[u8], mode: u32) -> Result<()> {
    file.write_all(bytes)?;
    if mode != PRIVATE {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    file.sync_all()
}

/// Always creates a new file: a leftover could have another owner, or be a link.
#[expect(clippy::disallowed_methods, reason = "the kernel has no wait for a lock with a timeout")]
fn create_locked(temporary: &Path) -> Result<File> {
    for _ in 0..ATTEMPTS {
        match File::options().write(true).create_new(true).mode(PRIVATE).open(temporary) {
            Ok(file) if try_to_own(&file, temporary)? => return Ok(file),
            // Another writer took it for a leftover before it was locked.
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => remove_if_leftover(temporary)?,
            Err(error) => return Err(error),
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    let message = format!("another process keeps {} locked; `lslocks` names it", temporary.display());
    Err(Error::new(ErrorKind::TimedOut, message))
}

fn remove_if_leftover(temporary: &Path) -> Result<()> {
    // NFS locks only files that are open for writing.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let opened = File::options().write(true).custom_flags(flags).open(temporary);

    let is_leftover = match &opened {
        Ok(file) => try_to_own(file, temporary)?,
        Err(error) => match Errno::from_io_error(error) {
            Some(Errno::NOENT) => false,
            // Another user's file, a link or a pipe.
            Some(Errno::ACCESS | Errno::LOOP | Errno::NXIO) => true,
            _ => return opened.map(drop),
        },
    };
    if !is_leftover {
        return Ok(());
    }

    match fs::remove_file(temporary) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Locks `file`, and tells whether it still has the name `temporary`.
fn try_to_own(file: &File, temporary: &Path) -> Result<bool> {
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(false),
        // Some shares have no locks. One writer at a time can still use them.
        Err(TryLockError::Error(error)) if lacks_locks(&error) => return Ok(true),
        Err(TryLockError::Error(error)) => return Err(error),
    }

    match fs::symlink_metadata(temporary) {
        Ok(named) => Ok(named.ino() == file.metadata()?.ino()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn lacks_locks(error: &Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP))
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode};

    use super::*;

    #[test]
    fn leftovers_are_removed_and_not_written_to() {
        let directory = tempfile::tempdir().expect("a directory");
        let [path, temporary, other] = ["file", "file.new", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "other").expect("written");

        let leftovers: [&dyn Fn() -> Result<()>; 4] = [
            &|| fs::hard_link(&other, &temporary),
            &|| fs::symlink(&other, &temporary),
            &|| fs::symlink("missing", &temporary),
            &|| Ok(rustix::fs::mkfifoat(CWD, &temporary, Mode::RWXU)?),
        ];
        for (number, leave) in leftovers.iter().enumerate() {
            leave().expect("a leftover");
            replace_file(&path, &temporary, number.to_string().as_bytes(), 0o640).expect("written");

            assert_eq!(fs::read_to_string(&path).expect("read"), number.to_string());
            assert_eq!(fs::symlink_metadata(&path).expect("a file").mode(), 0o100_640);
            assert_eq!(fs::read_to_string(&other).expect("read"), "other");
            assert_eq!(fs::read_dir(directory.path()).expect("read").count(), 2);
        }
    }

    #[test]
    fn the_file_of_another_writer_is_no_leftover() {
        let directory = tempfile::tempdir().expect("a directory");
        let temporary = directory.path().join("file.new");
        let other_writer = create_locked(&temporary).expect("created");

        remove_if_leftover(&temporary).expect("examined");
        assert!(fs::exists(&temporary).expect("read"));

        drop(other_writer);
        remove_if_leftover(&temporary).expect("removed");
        assert!(!fs::exists(&temporary).expect("read"));
    }
}
