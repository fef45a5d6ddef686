//! The file operations that the store needs, as traits, so that a simulated disk can lose, tear and reorder unsynced
//! writes.
//!
//! A disk is one flat directory that only the store uses. Errors are not retried, and keep their OS kind (`StorageFull`
//! for a full disk).

use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::OpenOptions;
use offload::fs::{self, File, TryLockError};
use small_code::StableSort;

use crate::error::StoreError;

/// One directory of files.
pub trait Disk: Send + Sync {
    /// The path of a file, for messages.
    fn describe(&self, name: &str) -> String;

    /// Locks the directory until the returned guard is dropped.
    fn lock(&self) -> Result<Box<dyn DiskLock>, LockError>;

    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Creates an empty file, or empties an existing one. Durable only after [`sync_directory`](Disk::sync_directory).
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file over whatever has the new name. Durable only after [`sync_directory`](Disk::sync_directory).
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Durable only after [`sync_directory`](Disk::sync_directory).
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes creations, renames and removals durable.
    fn sync_directory(&self) -> io::Result<()>;
}

/// An open file.
pub trait DiskFile: Send {
    /// Its length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Fills the buffer from the offset; an error if the file ends before.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all bytes at the offset, extending the file as needed. After an error any part may be written.
    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Cuts or extends (with zeros) the file.
    fn set_len(&mut self, length: u64) -> io::Result<()>;

    /// Makes contents and length durable. After an error, the state of all writes since the last success is unknown,
    /// and a successful retry proves nothing.
    fn sync(&mut self) -> io::Result<()>;

    /// Whether it holds nothing.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// An exclusive lock on the directory, released on drop.
pub trait DiskLock: Send + Sync {
    /// Whether the lock shows that a store was opened in this directory before.
    fn was_used(&self) -> bool {
        false
    }

    /// Records that the store was opened. A lock that is dropped without this leaves the directory unchanged.
    fn mark_used(&mut self) {}
}

/// A failure to lock the directory.
#[derive(Debug)]
pub enum LockError {
    /// Another process holds the lock. The text names it if known, as in ` (process 123)`.
    Held(String),
    /// An I/O error.
    Io(io::Error),
}

/// Locks a store's directory.
pub(crate) fn lock(disk: &dyn Disk) -> Result<Box<dyn DiskLock>, StoreError> {
    disk.lock().map_err(|error| match error {
        LockError::Held(holder) => StoreError::InUse(format!("{}{holder}", disk.describe(""))),
        LockError::Io(error) => StoreError::io(format!("locking {}", disk.describe("")), error),
    })
}

const LOCK: &str = "LOCK";

/// A directory of the real file system.
#[derive(Clone, Debug)]
pub struct FileDisk {
    directory: PathBuf,
    may_write: bool,
}

impl FileDisk {
    /// Opens the directory at this path, creating it durably if it is missing.
    pub fn new(directory: impl Into<PathBuf>) -> io::Result<FileDisk> {
        let directory = directory.into();
        if !directory.is_directory() {
            create_durably(&directory)?;
        }
        Ok(FileDisk { directory, may_write: true })
    }

    /// Opens the files of an existing directory only for reading, which also works on a disk that has become read-only.
    pub fn for_reading(directory: impl Into<PathBuf>) -> FileDisk {
        FileDisk { directory: directory.into(), may_write: false }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

/// The directory that holds a path; `.` for a bare name.
pub(crate) fn parent_directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Creates a directory and those above it, each with its entry synced in its parent.
fn create_durably(directory: &Path) -> io::Result<()> {
    let parent = parent_directory(directory);
    if !parent.is_directory() {
        create_durably(parent)?;
    }

    match fs::create_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

impl Disk for FileDisk {
    fn describe(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn lock(&self) -> Result<Box<dyn DiskLock>, LockError> {
        let created = if self.path(LOCK).is_present() { None } else { Some(self.path(LOCK)) };
        let writes = self.may_write || created.is_some();
        let mut options = owner_only_options();
        let mut file =
            options.read(true).write(writes).create(writes).open(self.path(LOCK)).map_err(LockError::Io)?;

        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LockError::Held(describe_lock_holder(&mut file))),
            Err(TryLockError::Error(error)) => return Err(LockError::Io(error)),
        }

        let metadata = file.metadata().map_err(LockError::Io)?;
        if metadata.nlink() == 0 {
            // The previous holder removed the file after we opened it, so this lock excludes no other process.
            return Err(LockError::Held(String::new()));
        }
        Ok(Box::new(FileLock { file, was_used: metadata.len() > 0, created }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }

        names.stable_sort();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(owner_only_options().read(true).write(self.may_write).open(self.path(name))?)))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut options = owner_only_options();
        let file = options.read(true).write(true).create(true).truncate(true).open(self.path(name))?;
        Ok(Box::new(RealFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }
}

/// Files that only their owner can read: not every value in them is encrypted.
fn owner_only_options() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

fn describe_lock_holder(file: &mut File) -> String {
    let mut text = String::new();
    match file.read_to_string(&mut text) {
        Ok(_) if !text.trim().is_empty() => format!(" (process {})", text.trim()),
        _ => String::new(),
    }
}

/// The kernel releases the lock when the file is closed, however the process ends.
struct FileLock {
    file: File,
    was_used: bool,
    /// The lock file, if it was created for an open that has not succeeded yet.
    created: Option<PathBuf>,
}

impl DiskLock for FileLock {
    fn was_used(&self) -> bool {
        self.was_used
    }

    fn mark_used(&mut self) {
        self.created = None;
        // A full disk must not keep the store from opening.
        let written = self.file.set_len(0).and_then(|()| write!(self.file, "{}", std::process::id()));
        if let Err(error) = written {
            tracing::debug!(%error, "failed to write the PID to the lock file");
        }
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        if let Some(path) = self.created.take()
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(%error, "failed to remove the lock file");
        }
    }
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&mut self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync(&mut self) -> io::Result<()> {
        // fdatasync: it also writes the length when that is needed to read the data back.
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_holder_and_is_free_after_it() {
        let directory = tempfile::tempdir().expect("a folder");
        let disk = FileDisk::new(directory.path().join("a/b")).expect("made");
        let mut lock = disk.lock().expect("free");
        lock.mark_used();
        match disk.lock() {
            Err(LockError::Held(holder)) => {
                assert_eq!(holder, format!(" (process {})", std::process::id()))
            }
            _ => panic!("taken twice"),
        }
        drop(lock);
        assert!(disk.lock().is_ok());
    }
}
