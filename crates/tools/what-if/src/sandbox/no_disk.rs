//! A disk that keeps nothing. The embedded store serves from memory, and reads its files only when it opens.

use std::io;

use store::{Disk, DiskFile, DiskLock, LockError};

pub struct NoDisk;

/// A file of which only the length is kept.
struct NoFile(u64);

impl DiskLock for NoDisk {}

impl Disk for NoDisk {
    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }

    fn lock(&self) -> Result<Box<dyn DiskLock>, LockError> {
        Ok(Box::new(NoDisk))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn open(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn create(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(NoFile(0)))
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for NoFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0)
    }

    fn read_exact_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.set_len(self.0.max(offset + bytes.len() as u64))
    }

    fn set_len(&mut self, length: u64) -> io::Result<()> {
        self.0 = length;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}
