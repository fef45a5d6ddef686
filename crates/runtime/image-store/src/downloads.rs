//! Downloads each blob once, into a file from which a later attempt can resume.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_machinery::clock::Clock;
use http::StatusCode;
use offload::PathExt;
use offload::fs::File;
use small_code::spawn_blocking;
use tokio::sync::Mutex;

use crate::digest::Digest;
use crate::error::{AtPath, Error, Result};
use crate::file_range::FileRange;
use crate::manifest::Descriptor;
use crate::records::list_directory;
use crate::registry_client::{Repository, Response};
use crate::sharing::SharedByKey;

const MAX_ATTEMPTS: u32 = 100;
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 3;
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

pub struct Downloads {
    directory: PathBuf,
    /// By file name.
    active: SharedByKey<SharedDownload>,
}

#[derive(Default)]
struct SharedDownload {
    /// Locked by the pull that is downloading. If that fails or is cancelled, the next one takes over.
    verified: Mutex<Option<FileRange>>,
    received_bytes: AtomicU64,
}

impl Downloads {
    pub fn new(directory: PathBuf) -> Self {
        Downloads { directory, active: SharedByKey::default() }
    }

    /// Joins or prepares the download of a blob. Registries do not share downloads, since one could claim to have a
    /// private blob of another.
    pub fn join(&self, registry: &str, blob: Descriptor) -> Download {
        let source = format!("{registry}@{}", blob.digest);
        let name = Digest::of(format!("{source} {}", blob.size).as_bytes());
        Download {
            path: self.directory.join(name.hex()),
            shared: self.active.get_or_create(name.hex()),
            source,
            blob,
        }
    }

    /// Deletes the files that no pull has written to for `age`.
    pub fn sweep(&self, age: Duration) -> Result<()> {
        let now = Clock::system().now().as_second();
        for path in list_directory(&self.directory)? {
            let is_active =
                self.active.get(&path.file_name().unwrap_or_default().to_string_lossy()).is_some();
            let is_recent = path.stat().is_ok_and(|metadata| now.abs_diff(metadata.mtime()) < age.as_secs());
            if !is_active && !is_recent {
                host::files::remove::remove_tree(&path).at_path(&path)?;
            }
        }
        Ok(())
    }
}

/// One pull's share in a download.
pub struct Download {
    /// `REGISTRY@DIGEST`.
    pub source: String,
    pub blob: Descriptor,
    path: PathBuf,
    shared: Arc<SharedDownload>,
}

impl Download {
    /// Reads the number of received bytes without keeping the file open. A download that nobody holds is over.
    pub fn progress_reader(&self) -> impl Fn() -> u64 + Send + use<> {
        let shared = Arc::downgrade(&self.shared);
        let size = self.blob.size;
        move || shared.upgrade().map_or(size, |shared| shared.received_bytes.load(Ordering::Relaxed))
    }

    fn received_bytes(&self) -> u64 {
        self.shared.received_bytes.load(Ordering::Relaxed)
    }

    /// Checks that the repository would serve the blob with these credentials, by asking for its last byte.
    pub async fn check_access(&self, repository: &Repository<'_>) -> Result<()> {
        repository.open_blob(&self.blob.digest, self.blob.size.saturating_sub(1)).await?.discard().await;
        Ok(())
    }

    /// The verified blob.
    pub async fn fetch(&self, repository: &Repository<'_>) -> Result<FileRange> {
        let mut verified = self.shared.verified.lock().await;
        if let Some(content) = verified.clone() {
            drop(verified);
            self.check_access(repository).await?;
            return Ok(content);
        }

        let file = Arc::new(open_for_update(&self.path)?);
        // At least one byte is requested, which checks the access.
        let offset = file.metadata().at_path(&self.path)?.len().min(self.blob.size.saturating_sub(1));
        let mut result = self.download_and_verify(repository, &file, offset).await;

        // The earlier part was not synced, so a power cut may have damaged it.
        if offset > 0 && matches!(result, Err(Error::DigestMismatch { .. })) {
            file.set_len(0).at_path(&self.path)?;
            result = self.download_and_verify(repository, &file, 0).await;
        }

        if matches!(result, Err(Error::DigestMismatch { .. } | Error::SizeMismatch { .. })) {
            host::files::remove::remove_tree(&self.path).at_path(&self.path)?;
        }
        Ok(verified.insert(result?).clone())
    }

    /// Ends this pull's share. Pulls that still have one can read the file after its removal.
    pub fn into_path(self) -> PathBuf {
        self.path
    }

    async fn download_and_verify(
        &self,
        repository: &Repository<'_>,
        file: &Arc<File>,
        offset: u64,
    ) -> Result<FileRange> {
        self.shared.received_bytes.store(offset, Ordering::Relaxed);
        let mut furthest = offset;
        let mut attempts = 0;
        let mut attempts_without_progress = 0;
        while let Err(error) = self.download_rest(repository, file).await {
            attempts += 1;
            attempts_without_progress += 1;
            if self.received_bytes() > furthest {
                furthest = self.received_bytes();
                attempts_without_progress = 0;
            }

            if !error.is_transient()
                || attempts == MAX_ATTEMPTS
                || attempts_without_progress == MAX_ATTEMPTS_WITHOUT_PROGRESS
            {
                return Err(error);
            }
            tracing::info!(blob = self.source, %error, "resuming a download");
            tokio::time::sleep(RETRY_BACKOFF * attempts_without_progress).await;
        }

        let content = FileRange { file: file.clone(), range: 0..self.blob.size };
        let hashed = content.clone();
        let digest = spawn_blocking(move || hashed.digest()).await?.at_path(&self.path)?;
        self.blob.digest.verify(&digest)?;
        Ok(content)
    }

    async fn download_rest(&self, repository: &Repository<'_>, file: &Arc<File>) -> Result<()> {
        let mut response = repository.open_blob(&self.blob.digest, self.received_bytes()).await?;

        // Object stores also label a compressed layer as encoded, and send it unchanged. Only the size tells the two apart.
        let unchanged_length = if response.status == StatusCode::PARTIAL_CONTENT {
            self.blob.size - self.received_bytes()
        } else {
            self.blob.size
        };
        if !response.is_gzip_encoded() || response.content_length() == Some(unchanged_length) {
            return self.write_body(response, file).await;
        }

        response.decode_gzip();
        match self.write_body(response, file).await {
            Err(Error::SizeMismatch { .. } | Error::InvalidResponse(_)) => {
                self.write_body(repository.open_blob(&self.blob.digest, 0).await?, file).await
            }
            result => result,
        }
    }

    async fn write_body(&self, mut response: Response, file: &Arc<File>) -> Result<()> {
        let mut offset =
            if response.status == StatusCode::PARTIAL_CONTENT { self.received_bytes() } else { 0 };
        while let Some(chunk) = response.next_chunk().await? {
            let end = offset + chunk.len() as u64;
            if end > self.blob.size {
                return Err(self.blob.size_mismatch());
            }

            // With an explicit offset, a late write of a cancelled pull does not disturb its successor.
            let file = file.clone();
            spawn_blocking(move || file.write_all_at(&chunk, offset)).await?.at_path(&self.path)?;
            offset = end;
            self.shared.received_bytes.store(end, Ordering::Relaxed);
        }

        if offset < self.blob.size {
            return Err(Error::Interrupted(self.blob.size_mismatch().into()));
        }
        Ok(())
    }
}

pub fn open_for_update(path: &Path) -> Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).at_path(path)
}
