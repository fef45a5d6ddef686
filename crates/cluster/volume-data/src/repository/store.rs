//! The files of the repository, in a directory or in S3. All of this blocks.

use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use backup::s3::{Bucket, BucketAddress};
use bytes::Bytes;
use offload::PathExt;
use offload::fs::File;

/// What `--volume-backup-repository` names.
#[derive(Clone)]
pub enum Location {
    /// Absolute.
    Directory(PathBuf),
    S3 {
        name: String,
        bucket: Box<BucketAddress>,
    },
}

impl Location {
    pub fn name(&self) -> String {
        match self {
            Self::Directory(directory) => directory.display().to_string(),
            Self::S3 { name, .. } => name.clone(),
        }
    }

    pub fn open(&self) -> Result<Store> {
        Ok(match self {
            Self::Directory(directory) => Store::Directory(directory.clone()),
            Self::S3 { bucket, .. } => Store::S3(Box::new(bucket.open()?)),
        })
    }
}

/// Paths are relative, and consist of validated names.
pub enum Store {
    Directory(PathBuf),
    S3(Box<Bucket>),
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
            Self::Directory(root) => backup::create_directory(root),
            Self::S3(_) => Ok(()),
        }
    }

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

    /// The file appears when it is complete and durable.
    pub fn write(&self, path: &str, contents: Bytes) -> Result<()> {
        match self {
            Self::Directory(root) => {
                // Creating it again would put backups on the disk below a mount point.
                ensure!(root.is_directory(), "the repository {} has disappeared", root.display());

                let path = root.join(path);
                backup::create_directory(path.parent().unwrap_or(root))?;
                host::files::write_atomic(&path, &contents, 0o600)
                    .with_context(|| format!("cannot write {}", path.display()))
            }
            Self::S3(bucket) => bucket.write(path, contents),
        }
    }

    pub fn delete(&self, path: &str) -> Result<()> {
        match self {
            Self::Directory(root) => {
                let path = root.join(path);
                if_found(offload::fs::remove_file(&path), &path).map(drop)
            }
            Self::S3(bucket) => bucket.delete(path),
        }
    }

    /// The names and sizes of the files at any depth below `path`.
    pub fn list(&self, path: &str) -> Result<Vec<(String, u64)>> {
        match self {
            Self::Directory(root) => list_files(root.join(path)),
            Self::S3(bucket) => {
                Ok(bucket.list_below(path)?.into_iter().map(|object| (object.name, object.size)).collect())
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

fn list_files(top: PathBuf) -> Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    let mut unvisited = vec![top];
    while let Some(directory) = unvisited.pop() {
        for entry in if_found(offload::fs::read_dir(&directory), &directory)?.into_iter().flatten() {
            let entry = entry.with_context(|| format!("cannot read {}", directory.display()))?;
            let path = entry.path();
            match if_found(path.lstat(), &path)? {
                Some(found) if found.is_dir() => unvisited.push(path),
                Some(found) => files.push((entry.file_name().to_string_lossy().into_owned(), found.len())),
                None => {}
            }
        }
    }
    Ok(files)
}
