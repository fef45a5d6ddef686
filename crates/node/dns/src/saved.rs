//! Keeps what the API server last said on disk, so that a node that restarts without a server still resolves names.
//!
//! The files are only caches. One that is damaged or has another format is reported and replaced.

use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use host::files::damage;
use offload::PathExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
const MAX_BYTES: u64 = 256 << 20;

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    contents: T,
}

/// One file. Without a directory, nothing is loaded or saved.
#[derive(Clone)]
pub(crate) struct SavedFile {
    path: Option<PathBuf>,
    /// The hash of what was last written.
    written: Option<u64>,
}

impl SavedFile {
    pub(crate) fn new(directory: Option<&Path>, name: &str) -> SavedFile {
        SavedFile { path: directory.map(|directory| directory.join(name)), written: None }
    }

    pub(crate) fn load<T: DeserializeOwned>(&self) -> Option<T> {
        let path = self.path.as_ref().filter(|path| path.is_present())?;
        match read(path) {
            Ok(contents) => Some(contents),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "ignoring saved DNS data");
                None
            }
        }
    }

    /// Writes the contents if they have changed, and returns their size. `contents` runs on a thread that may block.
    pub(crate) async fn save<T: Serialize>(
        &mut self,
        contents: impl FnOnce() -> T + Send + 'static,
    ) -> usize {
        let Some(path) = &self.path else { return 0 };
        let target = path.clone();
        let written = self.written;
        let saving = small_code::spawn_blocking(move || {
            let bytes = damage::with_checksum(serde_json::to_vec(&Envelope {
                format: FORMAT,
                contents: contents(),
            })?);
            anyhow::Ok((write_if_changed(&target, &bytes, written)?, bytes.len()))
        });

        match saving.await.unwrap_or_else(|error| Err(error.into())) {
            Ok((hash, size)) => {
                self.written = Some(hash);
                size
            }
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to save DNS data for a restart without a server");
                0
            }
        }
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T> {
    ensure!(path.stat()?.len() <= MAX_BYTES, "it is larger than {MAX_BYTES} bytes");
    // Decoding from a string, as the API client does, avoids a second copy of the decoder in the binary.
    let text = offload::fs::read_to_string(path)?;
    damage::verify_checksum(text.as_bytes())?;
    let Envelope { format, contents } = serde_json::from_str(&text)?;
    ensure!(format == FORMAT, "it has the unknown format {format}");
    Ok(contents)
}

fn write_if_changed(path: &Path, bytes: &[u8], written: Option<u64>) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    let hash = hasher.finish();

    if written != Some(hash) {
        host::files::write_atomic(path, bytes, 0o600)?;
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_or_newer_file_is_ignored_and_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        for text in ["", "{\"format\":1,\"conte", "{\"format\":2,\"contents\":1}"] {
            std::fs::write(directory.path().join("file"), text).expect("written");
            let mut file = SavedFile::new(Some(directory.path()), "file");
            assert_eq!(file.load::<u8>(), None, "{text}");

            file.save(|| 7).await;
            assert_eq!(file.load(), Some(7));
        }
    }
}
