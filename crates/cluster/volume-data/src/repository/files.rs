//! The files of one PVC in the repository. Each access outlasts an outage of S3.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use backup::RepositoryWriter;
use backup::repository::{ListedFile, Store, is_outage};
use bytes::Bytes;
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::progress::Progress;
use crate::protocol::{blocking, describe_error};

/// As long as restic itself goes on trying.
const PATIENCE: Duration = Duration::from_mins(15);
const RETRY: Backoff = Backoff::from_millis(500, 15_000);

/// The store has refused a write, as it does when it is full.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct WriteRefused(pub String);

/// Whether this is a name that restic gives to a file: the SHA-256 of its contents. Others are those of temporary files.
pub fn is_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The path of restic's file with this ID.
pub fn path_of(directory: &str, id: &str) -> String {
    if directory == "data" { format!("data/{}/{id}", &id[..2]) } else { format!("{directory}/{id}") }
}

/// What a pack or an index adds to the sum by which a change of the repository's files is noticed.
pub fn inventory_term(id: &str, size: u64) -> u64 {
    u64::from_str_radix(&id[..16], 16).unwrap_or(0) ^ size
}

/// Paths are relative to the PVC's directory.
#[derive(Clone)]
pub struct Files {
    pub store: Arc<Store>,
    pub directory: String,
    pub progress: Arc<Progress>,
    patience: Duration,
    writer: Option<RepositoryWriter>,
}

impl Files {
    pub fn new(store: Arc<Store>, directory: String, progress: Arc<Progress>) -> Files {
        Files { store, directory, progress, patience: PATIENCE, writer: None }
    }

    /// The same files, of which none is deleted once another cluster has taken over.
    pub fn guarded_by(self, writer: RepositoryWriter) -> Files {
        Files { writer: Some(writer), ..self }
    }

    /// Fails unless the cluster is still the writer. Another may have taken over during a long job.
    pub async fn confirm_writer(&self) -> Result<()> {
        let Some(writer) = self.writer.clone() else { return Ok(()) };
        Ok(self.access("", move |store, _| writer.check(store)).await??)
    }

    /// The same files, for work that is not worth a wait.
    pub fn impatient(&self) -> Files {
        Files { patience: Duration::ZERO, ..self.clone() }
    }

    /// Runs `work` with the store and the whole path, and repeats it during an outage.
    pub async fn access<T: Send + 'static>(
        &self,
        path: &str,
        work: impl Fn(&Store, &str) -> Result<T> + Clone + Send + 'static,
    ) -> Result<T> {
        let deadline = Instant::now() + self.patience;
        let mut backoff = RETRY;
        let mut has_waited = false;
        loop {
            let (store, path, work) =
                (self.store.clone(), format!("{}/{path}", self.directory), work.clone());
            let outcome = blocking(move || {
                host::memory::reuse_freed_memory();
                work(&store, &path)
            });

            match outcome.await {
                Err(error) if is_outage(&error) && Instant::now() < deadline => {
                    let obstacle = format!("waiting for the repository: {}", describe_error(&error));
                    self.progress.set_obstacle(Some(obstacle));
                    has_waited = true;
                    backoff.wait().await;
                }
                outcome => {
                    if has_waited {
                        self.progress.set_obstacle(None);
                    }
                    return outcome;
                }
            }
        }
    }

    pub async fn size(&self, path: &str) -> Result<Option<u64>> {
        self.access(path, Store::size).await
    }

    /// restic's files in a directory.
    pub async fn list(&self, directory: &str) -> Result<Vec<ListedFile>> {
        let mut files = self.access(directory, Store::list).await?;
        files.retain(|file| is_id(&file.name));
        Ok(files)
    }

    pub async fn write(&self, path: &str, contents: Bytes) -> Result<()> {
        self.access(path, move |store, path| store.write(path, contents.clone())).await.map_err(as_refusal)
    }

    pub async fn delete(&self, path: &str) -> Result<()> {
        // A new writer removes this one's locks, and its backups reuse the data that this one has found unused.
        self.confirm_writer().await?;
        self.access(path, Store::delete).await
    }

    /// Whether a file of restic's has other contents than its name says, or the disk has lost them. A missing one has not.
    pub async fn is_damaged(&self, path: &str) -> Result<bool> {
        // A fault on the way must not condemn a sound file.
        Ok(self.differs_from_name(path).await? && self.differs_from_name(path).await?)
    }

    async fn differs_from_name(&self, path: &str) -> Result<bool> {
        let Some(size) = self.size(path).await? else { return Ok(false) };

        let mut digest = Sha256::new();
        let mut start = 0;
        while start < size {
            let piece = start..size.min(start + self.store.piece_bytes());
            start = piece.end;
            self.progress.add(piece.end - piece.start);

            let read = move |store: &Store, path: &str| {
                Ok(digest.clone().chain_update(store.read(path, piece.clone())?))
            };
            digest = match self.access(path, read).await {
                Err(error) if is_media_error(&error) => return Ok(true),
                read => read?,
            };
        }
        Ok(!path.ends_with(&hex::encode(digest.finalize())))
    }
}

/// How a bad sector shows, and a wrong checksum on btrfs or ZFS.
pub fn is_media_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().and_then(Errno::from_io_error) == Some(Errno::IO)
}

/// Gives the error of a write its type.
pub fn as_refusal(error: anyhow::Error) -> anyhow::Error {
    if is_outage(&error) { error } else { WriteRefused(describe_error(&error)).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_medium_condemns_a_file() {
        let error = |errno: Errno| anyhow::Error::new(std::io::Error::from(errno)).context("cannot read");

        assert!(is_media_error(&error(Errno::IO)));
        assert!(![Errno::ACCESS, Errno::STALE, Errno::NOMEM].map(error).iter().any(is_media_error));
    }
}
