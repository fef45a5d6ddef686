//! The files of the volume repository, in a directory or in S3. All of this blocks.

use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use offload::PathExt;
use offload::fs::File;

use crate::archive::Header;
use crate::directory;
use crate::flags::{S3Flags, ScheduleFlags, StorageFlags};
pub use crate::s3::is_outage;
use crate::s3::{Bucket, BucketAddress, Object};
use crate::support::create_directory;

/// What `--volume-backup-repository` names.
#[derive(Clone)]
pub enum Location {
    /// Absolute.
    Directory(PathBuf),
    /// A folder of a bucket.
    S3 {
        /// As the flag has it.
        name: String,
        /// How to reach it.
        bucket: Box<BucketAddress>,
    },
}

impl ScheduleFlags {
    /// Validates `--volume-backup-repository`. Writes and sends nothing.
    pub fn repository(&self) -> Result<Option<Location>> {
        Location::of(&self.storage)
    }
}

impl Location {
    pub(crate) fn of(flags: &StorageFlags) -> Result<Option<Location>> {
        let location = flags.repository_address().map(|address| Location::parse(address, &flags.s3));
        location.transpose().context("--volume-backup-repository")
    }

    fn parse(address: &str, s3: &S3Flags) -> Result<Location> {
        if address.starts_with('/') {
            return Ok(Location::Directory(Path::new(address).components().collect()));
        }
        let Some(rest) = address.trim_end_matches('/').strip_prefix("s3:") else {
            bail!("must be an absolute path, s3://BUCKET/FOLDER or s3:https://HOST/BUCKET/FOLDER");
        };

        // The first form is AWS's, and the second restic's, in which the scheme may be left out.
        let bucket = if let Some(path) = rest.strip_prefix("//") {
            BucketAddress::new(s3, None, path)
        } else {
            let (scheme, rest) = rest.split_once("://").unwrap_or(("https", rest));
            let (host, path) = rest.split_once('/').context("the S3 address has no bucket")?;
            BucketAddress::new(s3, Some(&format!("{scheme}://{host}")), path)
        };
        bucket.open()?;
        Ok(Location::S3 { name: format!("s3:{rest}"), bucket: Box::new(bucket) })
    }

    /// The address, for messages and records.
    pub fn name(&self) -> String {
        match self {
            Self::Directory(directory) => directory.display().to_string(),
            Self::S3 { name, .. } => name.clone(),
        }
    }

    /// Reads the credentials. Writes and sends nothing.
    pub fn open(&self) -> Result<Store> {
        Ok(match self {
            Self::Directory(directory) => Store::Directory(directory.clone()),
            Self::S3 { bucket, .. } => Store::S3(Box::new(bucket.open()?)),
        })
    }
}

/// Paths are relative, and consist of validated names.
pub enum Store {
    /// The repository's directory.
    Directory(PathBuf),
    /// Its folder.
    S3(Box<Bucket>),
}

/// A file in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// The last part of its path.
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// When it was written, if the store tells.
    pub modified: Option<Timestamp>,
}

/// Creating the directory again would put backups on the disk below a mount point.
pub(crate) fn require_root(root: &Path) -> Result<()> {
    ensure!(root.is_directory(), "the repository {} has disappeared", root.display());
    Ok(())
}

fn if_found<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some).with_context(|| format!("cannot access {}", path.display())),
    }
}

impl Store {
    /// Creates the directory of the repository.
    pub fn create(&self) -> Result<()> {
        match self {
            Self::Directory(root) => create_directory(root),
            Self::S3(_) => Ok(()),
        }
    }

    /// `None` if the file does not exist.
    pub fn size(&self, path: &str) -> Result<Option<u64>> {
        match self {
            Self::Directory(root) => {
                let path = root.join(path);
                Ok(if_found(path.stat(), &path)?.map(|found| found.len()))
            }
            Self::S3(bucket) => bucket.size(path),
        }
    }

    /// How much to read at once. A request to S3 takes long, and a large buffer takes fresh pages.
    pub fn piece_bytes(&self) -> u64 {
        match self {
            Self::Directory(_) => 512 << 10,
            Self::S3(_) => 4 << 20,
        }
    }

    /// Reads at least one byte and at most 8 MiB.
    pub fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes> {
        let length = range.end - range.start;
        let bytes = match self {
            Self::Directory(root) => {
                let path = root.join(path);
                read_file(&path, range).with_context(|| format!("cannot read {}", path.display()))?.into()
            }
            Self::S3(bucket) => bucket.read(path, range)?,
        };

        ensure!(bytes.len() as u64 == length, "{path} of the repository has changed its size");
        Ok(bytes)
    }

    /// `None` if the file does not exist. Of a longer one than `limit`, only that much is read.
    pub fn read_whole(&self, path: &str, limit: u64) -> Result<Option<Bytes>> {
        match self.size(path)? {
            None => Ok(None),
            Some(0) => Ok(Some(Bytes::new())),
            Some(size) => self.read(path, 0..size.min(limit)).map(Some),
        }
    }

    /// `None` unless the file is a snapshot of the cluster that can be read.
    pub(crate) fn read_header(&self, path: &str) -> Result<Option<Header>> {
        match self {
            Self::Directory(root) => Ok(directory::read_header(&root.join(path))),
            Self::S3(bucket) => bucket.read_header(path),
        }
    }

    /// The file appears when it is complete and durable.
    pub fn write(&self, path: &str, contents: Bytes) -> Result<()> {
        match self {
            Self::Directory(root) => {
                require_root(root)?;

                let path = root.join(path);
                create_directory(path.parent().unwrap_or(root))?;
                host::files::write_atomic(&path, &contents, 0o600)
                    .with_context(|| format!("cannot write {}", path.display()))
            }
            Self::S3(bucket) => bucket.write(path, contents),
        }
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, path: &str) -> Result<()> {
        match self {
            Self::Directory(root) => {
                let path = root.join(path);
                if_found(offload::fs::remove_file(&path), &path).map(drop)
            }
            Self::S3(bucket) => bucket.delete(path),
        }
    }

    /// The files at any depth below `path`.
    pub fn list(&self, path: &str) -> Result<Vec<ListedFile>> {
        match self {
            Self::Directory(root) => list_files(root.join(path)),
            Self::S3(bucket) => {
                let describe = |Object { name, size, modified }| ListedFile {
                    name,
                    size,
                    modified: modified.parse().ok(),
                };
                Ok(bucket.list_below(path)?.into_iter().map(describe).collect())
            }
        }
    }

    /// Fails if the repository shares the disk of `data_dir`, and that is about to be so full that pods are evicted.
    pub fn check_capacity(&self, data_dir: &Path) -> Result<()> {
        let Self::Directory(root) = self else { return Ok(()) };
        let Some(found) = if_found(root.stat(), root)? else { return Ok(()) };
        if found.dev() != data_dir.stat()?.dev() {
            return Ok(());
        }

        let disk = host::system::disk(root)?;
        ensure!(
            disk.available > (disk.total - disk.reserved) / 8,
            "the repository {} is on the disk of Skiff's data, whose last eighth is left to pods. Free some space, or move the \
             repository to another disk",
            root.display()
        );
        Ok(())
    }
}

fn read_file(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;

    let length = range.end - range.start;
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn list_files(top: PathBuf) -> Result<Vec<ListedFile>> {
    let mut files = Vec::new();
    let mut unvisited = vec![top];
    while let Some(directory) = unvisited.pop() {
        for entry in if_found(offload::fs::read_dir(&directory), &directory)?.into_iter().flatten() {
            let entry = entry.with_context(|| format!("cannot read {}", directory.display()))?;
            let path = entry.path();
            match if_found(path.lstat(), &path)? {
                Some(found) if found.is_dir() => unvisited.push(path),
                Some(found) => files.push(ListedFile {
                    name: entry.file_name().to_string_lossy().into_owned(),
                    size: found.len(),
                    modified: Timestamp::from_second(found.mtime()).ok(),
                }),
                None => {}
            }
        }
    }
    Ok(files)
}
