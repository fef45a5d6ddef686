//! The layers that are on their way to the runtime, each in a file that is named by its digest. The methods block.

use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use api_machinery::clock::Clock;
use host::system::Disk;
use image_store::Digest;
use image_store::parts::LayerBlob;
use node_files::files;
use offload::PathExt;
use offload::fs::File;

use crate::images::archives::pushed::PushedImages;

/// How long an unfinished upload waits for the next push.
const RESUME_PERIOD: Duration = Duration::from_hours(24);
/// After this long, it gives way to a push that needs its space.
const IDLE_PERIOD: Duration = Duration::from_mins(10);
const MAX_FILES: usize = 1024;
/// What a push leaves free, of bytes and of inodes. By default, a node evicts pods below 5%.
const FREE_PERCENT: u64 = 6;

#[derive(Clone, Debug)]
pub(super) struct Uploads {
    directory: PathBuf,
}

impl Uploads {
    pub fn of(pushed: &PushedImages) -> Self {
        Self { directory: pushed.directory().join("uploads") }
    }

    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.directory.join(digest.hex())
    }

    /// The size of a layer's file; `None` if there is none.
    pub fn received(&self, digest: &Digest) -> Result<Option<u64>> {
        let path = self.path(digest);
        match path.stat() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found.with_context(|| format!("failed to read {}", path.display()))?.len())),
        }
    }

    /// Stores a piece unless that would leave a gap, and returns the size of the file. Two pushes of a layer write the same
    /// bytes, so they need no lock.
    pub fn write(&self, digest: &Digest, offset: u64, piece: &[u8]) -> Result<u64> {
        let received = self.received(digest)?;
        if offset > received.unwrap_or(0) {
            return Ok(received.unwrap_or(0));
        }

        self.check_space(piece.len() as u64)?;
        if received.is_none() {
            let count = files::list(&self.directory)?.len();
            ensure!(count < MAX_FILES, "{} has {count} unfinished uploads", self.directory.display());
        }

        let path = self.path(digest);
        let write = || {
            let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
            file.write_all_at(piece, offset)?;
            file.sync_data()?;
            file.metadata()
        };
        Ok(write().with_context(|| format!("failed to write {}", path.display()))?.len())
    }

    /// Whether a complete file has its digest. One that does not is removed.
    pub fn verify(&self, blob: &LayerBlob) -> Result<bool> {
        let path = self.path(&blob.digest);
        let actual = File::open(&path).and_then(|mut file| Digest::of_reader(&mut file));
        if actual.with_context(|| format!("failed to read {}", path.display()))? == blob.digest {
            return Ok(true);
        }

        tracing::warn!(path = %path.display(), "removing an uploaded layer that does not match its digest");
        self.remove(&blob.digest)?;
        Ok(false)
    }

    pub fn remove(&self, digest: &Digest) -> Result<()> {
        remove(&self.path(digest))
    }

    /// Fails unless `bytes` fit, if need be without the idle uploads of other images than that of `kept`.
    pub fn reserve(&self, bytes: u64, kept: &[LayerBlob]) -> Result<()> {
        if self.check_space(bytes).is_err() {
            self.remove_older_than(IDLE_PERIOD, kept)?;
        }
        self.check_space(bytes)
    }

    /// Removes what no push has resumed. On a full disk, pods need the space more.
    pub fn remove_abandoned(&self) -> Result<()> {
        if files::list(&self.directory)?.is_empty() {
            return Ok(());
        }
        let is_full = usable_bytes(&host::system::disk(&self.directory)?) == 0;
        self.remove_older_than(if is_full { Duration::ZERO } else { RESUME_PERIOD }, &[])
    }

    /// Fails unless so many files fit.
    pub fn check_inodes(&self, count: u64) -> Result<()> {
        let disk = self.disk()?;
        let usable = disk.inodes_free.saturating_sub(disk.inodes / 100 * FREE_PERCENT);
        ensure!(
            disk.inodes == 0 || count <= usable,
            "its disk is too full: {} needs {} more inodes, so that {FREE_PERCENT}% stay free",
            self.directory.display(),
            count - usable
        );
        Ok(())
    }

    fn disk(&self) -> Result<Disk> {
        host::files::create_dir_if_missing(&self.directory, 0o700)
            .and_then(|()| host::system::disk(&self.directory))
            .with_context(|| format!("failed to use {}", self.directory.display()))
    }

    fn check_space(&self, bytes: u64) -> Result<()> {
        let directory = self.directory.display();
        let usable = usable_bytes(&self.disk()?);
        ensure!(
            bytes <= usable,
            "its disk is too full: {directory} needs {} MB more, so that {FREE_PERCENT}% stay free",
            (bytes - usable).div_ceil(1_000_000)
        );
        Ok(())
    }

    fn remove_older_than(&self, age: Duration, kept: &[LayerBlob]) -> Result<()> {
        let now = SystemTime::from(Clock::system().now());
        for path in files::list(&self.directory)? {
            let modified = match path.stat() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                found => found?.modified()?,
            };
            // The clock may have been set back.
            let elapsed = now.duration_since(modified).unwrap_or_else(|ahead| ahead.duration());
            if elapsed >= age && !kept.iter().any(|blob| path.ends_with(blob.digest.hex())) {
                remove(&path)?;
            }
        }
        Ok(())
    }
}

fn remove(path: &Path) -> Result<()> {
    files::remove_file(path).with_context(|| format!("failed to remove {}", path.display()))
}

fn usable_bytes(disk: &Disk) -> u64 {
    disk.available.saturating_sub(disk.total.saturating_sub(disk.reserved) / 100 * FREE_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uploads_of(content: &[u8]) -> (tempfile::TempDir, Uploads, LayerBlob) {
        let directory = tempfile::tempdir().expect("a directory");
        let uploads = Uploads::of(&PushedImages::of(directory.path()));
        let size = content.len() as u64;
        (directory, uploads, LayerBlob { digest: Digest::of(content), size, tar_size: size, entry_count: 0 })
    }

    #[test]
    fn pieces_may_be_repeated_but_leave_no_gap() {
        let (_directory, uploads, blob) = uploads_of(b"abcdef");
        let write = |offset, piece: &[u8]| uploads.write(&blob.digest, offset, piece).expect("written");

        assert_eq!(write(2, b"cd"), 0);
        assert_eq!([write(0, b"abcd"), write(0, b"ab"), write(5, b"f"), write(4, b"ef")], [4, 4, 4, 6]);
        assert!(uploads.verify(&blob).expect("read"));

        write(1, b"?");
        assert!(!uploads.verify(&blob).expect("read"));
        assert_eq!(uploads.received(&blob.digest).expect("read"), None);
    }

    #[test]
    fn idle_uploads_give_way_and_expire() {
        let (_directory, uploads, blob) = uploads_of(b"abcdef");
        let is_kept = || uploads.path(&blob.digest).is_present();
        let write_ago = |age: Duration| {
            uploads.write(&blob.digest, 0, b"ab").expect("written");
            let file = File::open(uploads.path(&blob.digest)).expect("a file").into_std();
            file.set_modified(SystemTime::from(Clock::system().now()) - age).expect("set");
        };

        write_ago(2 * IDLE_PERIOD);
        uploads.remove_abandoned().expect("checked");
        let error = uploads.reserve(u64::MAX, std::slice::from_ref(&blob)).expect_err("too large");
        assert!(error.to_string().contains("disk is too full") && is_kept(), "{error}");
        assert!(uploads.reserve(u64::MAX, &[]).is_err() && !is_kept());

        write_ago(2 * RESUME_PERIOD);
        uploads.remove_abandoned().expect("checked");
        assert!(!is_kept());
    }
}
