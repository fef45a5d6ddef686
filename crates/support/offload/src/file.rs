//! An open file whose operations run [in place](crate::in_place).

use std::fs::{Metadata, Permissions, TryLockError};
use std::io::{Read, Result, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use crate::hand_off::in_place;
use crate::slow_disk::timed_sync;

/// [`std::fs::File`]
#[derive(Debug)]
pub struct File(std::fs::File);

impl File {
    /// [`std::fs::File::open`]
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        in_place(|| std::fs::File::open(path)).map(Self)
    }

    /// [`std::fs::File::create`]
    pub fn create(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        in_place(|| std::fs::File::create(path)).map(Self)
    }

    /// [`std::fs::File::create_new`]
    pub fn create_new(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        in_place(|| std::fs::File::create_new(path)).map(Self)
    }

    /// [`std::fs::File::options`]
    pub fn options() -> OpenOptions {
        OpenOptions(std::fs::File::options())
    }

    /// [`std::fs::File::metadata`]
    pub fn metadata(&self) -> Result<Metadata> {
        in_place(|| self.0.metadata())
    }

    /// [`std::fs::File::sync_all`]
    pub fn sync_all(&self) -> Result<()> {
        in_place(|| timed_sync(&self.0, std::fs::File::sync_all))
    }

    /// [`std::fs::File::sync_data`]
    pub fn sync_data(&self) -> Result<()> {
        in_place(|| timed_sync(&self.0, std::fs::File::sync_data))
    }

    /// [`std::fs::File::set_len`]
    pub fn set_len(&self, size: u64) -> Result<()> {
        in_place(|| self.0.set_len(size))
    }

    /// [`std::fs::File::set_permissions`]
    pub fn set_permissions(&self, permissions: Permissions) -> Result<()> {
        in_place(|| self.0.set_permissions(permissions))
    }

    /// [`std::fs::File::try_lock`]
    pub fn try_lock(&self) -> std::result::Result<(), TryLockError> {
        in_place(|| self.0.try_lock())
    }

    /// [`std::fs::File::try_lock_shared`]
    pub fn try_lock_shared(&self) -> std::result::Result<(), TryLockError> {
        in_place(|| self.0.try_lock_shared())
    }

    /// [`std::fs::File::try_clone`]
    pub fn try_clone(&self) -> Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// For a child process, or for code on a thread of its own.
    pub fn into_std(self) -> std::fs::File {
        self.0
    }
}

impl From<OwnedFd> for File {
    fn from(descriptor: OwnedFd) -> Self {
        Self(descriptor.into())
    }
}

impl From<std::fs::File> for File {
    fn from(file: std::fs::File) -> Self {
        Self(file)
    }
}

impl AsRawFd for File {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl AsFd for File {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        in_place(|| self.0.read(buffer))
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        in_place(|| self.0.write(bytes))
    }

    fn flush(&mut self) -> Result<()> {
        self.0.flush()
    }
}

impl Seek for File {
    fn seek(&mut self, position: SeekFrom) -> Result<u64> {
        in_place(|| self.0.seek(position))
    }
}

impl Read for &File {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        in_place(|| (&self.0).read(buffer))
    }
}

impl Write for &File {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        in_place(|| (&self.0).write(bytes))
    }

    fn flush(&mut self) -> Result<()> {
        (&self.0).flush()
    }
}

impl Seek for &File {
    fn seek(&mut self, position: SeekFrom) -> Result<u64> {
        in_place(|| (&self.0).seek(position))
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        in_place(|| self.0.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<usize> {
        in_place(|| self.0.write_at(bytes, offset))
    }
}

/// [`std::fs::OpenOptions`], from [`File::options`].
#[derive(Clone, Debug)]
pub struct OpenOptions(std::fs::OpenOptions);

impl OpenOptions {
    /// [`std::fs::OpenOptions::read`]
    pub fn read(&mut self, enabled: bool) -> &mut Self {
        self.0.read(enabled);
        self
    }

    /// [`std::fs::OpenOptions::write`]
    pub fn write(&mut self, enabled: bool) -> &mut Self {
        self.0.write(enabled);
        self
    }

    /// [`std::fs::OpenOptions::append`]
    pub fn append(&mut self, enabled: bool) -> &mut Self {
        self.0.append(enabled);
        self
    }

    /// [`std::fs::OpenOptions::truncate`]
    pub fn truncate(&mut self, enabled: bool) -> &mut Self {
        self.0.truncate(enabled);
        self
    }

    /// [`std::fs::OpenOptions::create`]
    pub fn create(&mut self, enabled: bool) -> &mut Self {
        self.0.create(enabled);
        self
    }

    /// [`std::fs::OpenOptions::create_new`]
    pub fn create_new(&mut self, enabled: bool) -> &mut Self {
        self.0.create_new(enabled);
        self
    }

    /// [`OpenOptionsExt::mode`]
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.0.mode(mode);
        self
    }

    /// [`OpenOptionsExt::custom_flags`]
    pub fn custom_flags(&mut self, flags: i32) -> &mut Self {
        self.0.custom_flags(flags);
        self
    }

    /// [`std::fs::OpenOptions::open`]
    pub fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        let path = path.as_ref();
        in_place(|| self.0.open(path)).map(File)
    }
}
