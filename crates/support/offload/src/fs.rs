//! The functions of [`std::fs`], each run [in place](crate::in_place).

use std::collections::VecDeque;
use std::io::Result;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub use std::fs::{DirEntry, Metadata, Permissions, TryLockError};

pub use crate::file::{File, OpenOptions};
use crate::hand_off::{in_place, is_in_kernel_memory, read_path};

/// How many entries of a directory are read at a time.
const ENTRY_BATCH: usize = 256;

/// [`std::fs::read`]
pub fn read(path: impl AsRef<Path>) -> Result<Vec<u8>> {
    read_path(path.as_ref(), |path| std::fs::read(path))
}

/// [`std::fs::read_to_string`]
pub fn read_to_string(path: impl AsRef<Path>) -> Result<String> {
    read_path(path.as_ref(), |path| std::fs::read_to_string(path))
}

/// [`std::fs::read_link`]
pub fn read_link(path: impl AsRef<Path>) -> Result<PathBuf> {
    read_path(path.as_ref(), |path| std::fs::read_link(path))
}

/// [`std::fs::canonicalize`]
pub fn canonicalize(path: impl AsRef<Path>) -> Result<PathBuf> {
    read_path(path.as_ref(), |path| std::fs::canonicalize(path))
}

/// [`std::fs::metadata`]
pub fn metadata(path: impl AsRef<Path>) -> Result<Metadata> {
    read_path(path.as_ref(), |path| std::fs::metadata(path))
}

/// [`std::fs::symlink_metadata`]
pub fn symlink_metadata(path: impl AsRef<Path>) -> Result<Metadata> {
    read_path(path.as_ref(), |path| std::fs::symlink_metadata(path))
}

/// [`std::fs::exists`]
pub fn exists(path: impl AsRef<Path>) -> Result<bool> {
    read_path(path.as_ref(), |path| std::fs::exists(path))
}

/// [`std::fs::create_dir`]
pub fn create_dir(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::create_dir(path))
}

/// [`std::fs::create_dir_all`]
pub fn create_dir_all(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::create_dir_all(path))
}

/// [`std::fs::remove_dir`]
pub fn remove_dir(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::remove_dir(path))
}

/// [`std::fs::remove_file`]
pub fn remove_file(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::remove_file(path))
}

/// [`std::fs::rename`]
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
    let from = from.as_ref();
    let to = to.as_ref();
    in_place(|| std::fs::rename(from, to))
}

/// [`std::fs::copy`]
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<u64> {
    let from = from.as_ref();
    let to = to.as_ref();
    in_place(|| std::fs::copy(from, to))
}

/// [`std::fs::hard_link`]
pub fn hard_link(original: impl AsRef<Path>, link: impl AsRef<Path>) -> Result<()> {
    let original = original.as_ref();
    let link = link.as_ref();
    in_place(|| std::fs::hard_link(original, link))
}

/// [`std::os::unix::fs::symlink`]
pub fn symlink(original: impl AsRef<Path>, link: impl AsRef<Path>) -> Result<()> {
    let original = original.as_ref();
    let link = link.as_ref();
    in_place(|| std::os::unix::fs::symlink(original, link))
}

/// [`std::fs::write`]
pub fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> Result<()> {
    let path = path.as_ref();
    let contents = contents.as_ref();
    in_place(|| std::fs::write(path, contents))
}

/// [`std::fs::set_permissions`]
pub fn set_permissions(path: impl AsRef<Path>, permissions: Permissions) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::set_permissions(path, permissions))
}

/// [`std::os::unix::fs::chown`]
pub fn chown(path: impl AsRef<Path>, user: Option<u32>, group: Option<u32>) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::os::unix::fs::chown(path, user, group))
}

/// Creates a directory and its missing parents with this mode, less the umask.
pub fn create_dir_all_with_mode(path: impl AsRef<Path>, mode: u32) -> Result<()> {
    let path = path.as_ref();
    in_place(|| std::fs::DirBuilder::new().recursive(true).mode(mode).create(path))
}

/// [`std::fs::read_dir`]
pub fn read_dir(path: impl AsRef<Path>) -> Result<ReadDir> {
    let entries = read_path(path.as_ref(), |path| std::fs::read_dir(path))?;
    Ok(ReadDir {
        entries: Some(entries),
        batch: VecDeque::new(),
        can_block: !is_in_kernel_memory(path.as_ref()),
    })
}

/// The entries of a directory.
#[derive(Debug)]
pub struct ReadDir {
    /// `None` once all are read.
    entries: Option<std::fs::ReadDir>,
    batch: VecDeque<Result<DirEntry>>,
    can_block: bool,
}

impl Iterator for ReadDir {
    type Item = Result<DirEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        if !self.can_block {
            return self.entries.as_mut()?.next();
        }

        if self.batch.is_empty() {
            let entries = self.entries.as_mut()?;
            in_place(|| self.batch.extend(entries.take(ENTRY_BATCH)));
            if self.batch.len() < ENTRY_BATCH {
                self.entries = None;
            }
        }
        self.batch.pop_front()
    }
}
