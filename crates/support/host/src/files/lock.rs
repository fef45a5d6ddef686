//! Advisory locks that other local users cannot use to hold Skiff up. Whoever can open a file can lock it, even for reading.

use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use offload::fs::{File, Permissions, TryLockError};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Opens or creates a lock file that only its owner can open, whatever the modes of its directories.
pub fn open_private(path: &Path) -> io::Result<File> {
    let file = File::options().create(true).write(true).truncate(false).mode(0o600).open(path)?;
    // Stored data: an earlier release left the mode to the umask, as other programs do.
    if file.metadata()?.mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Locks a [private](open_private) file, and waits for as long as another process of its owner has the lock.
#[expect(clippy::disallowed_methods, reason = "no other user can hold this lock")]
pub fn acquire_private(path: &Path) -> io::Result<File> {
    let file = open_private(path)?.into_std();
    offload::in_place(|| file.lock())?;
    Ok(file.into())
}

/// Locks a file or a directory, and fails if another process has the lock for longer than `limit`.
#[expect(clippy::disallowed_methods, reason = "the kernel has no wait for a lock with a timeout")]
pub fn acquire_within(file: File, limit: Duration) -> io::Result<File> {
    let mut waited = Duration::ZERO;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if waited >= limit => {
                let message = format!("another process has held the lock for {limit:?}; `lslocks` names it");
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            Err(TryLockError::WouldBlock) => offload::in_place(|| std::thread::sleep(POLL_INTERVAL)),
        }
        waited += POLL_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use offload::PathExt;

    use super::*;

    #[test]
    fn an_existing_lock_file_becomes_private_and_a_wait_for_it_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("lock");
        crate::files::write_atomic(&path, b"", 0o644).expect("a file");

        let held = acquire_private(&path).expect("the lock");
        assert_eq!(path.stat().expect("the file").mode() & 0o777, 0o600);

        let acquire = || acquire_within(File::open(&path).expect("the file"), POLL_INTERVAL);
        assert_eq!(acquire().expect_err("it is held").kind(), io::ErrorKind::TimedOut);
        drop(held);
        acquire().expect("it is free");
    }
}
