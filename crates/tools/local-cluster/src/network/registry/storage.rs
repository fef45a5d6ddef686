//! The files of the local registry. All repositories share the blobs, and a manifest is a blob with a record for each of its names.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use offload::PathExt;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use small_code::StableSort;

const MAX_NAME_BYTES: usize = 240;
const MAX_UPLOADS: usize = 256;

#[derive(Serialize, Deserialize)]
pub struct ManifestRecord {
    pub digest: String,
    pub media_type: String,
}

#[derive(Clone)]
pub struct Storage {
    root: PathBuf,
}

pub fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, message.into())
}

/// The name of the file for a repository, tag, digest or upload. It cannot lead out of its directory.
fn file_name(name: &str) -> io::Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/".contains(&byte);
    if name.is_empty()
        || name.len() > MAX_NAME_BYTES
        || name.starts_with('.')
        || !name.bytes().all(is_allowed)
    {
        return Err(invalid(format!("invalid name {name:?}")));
    }
    Ok(name.replace('/', "+"))
}

fn list_names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().replace('+', "/"));
    }

    // Without digests and temporary files.
    names.retain(|name| !name.contains(':') && !name.starts_with('.'));
    names.stable_sort();
    Ok(names)
}

impl Storage {
    /// Discards unfinished uploads.
    pub fn open(root: PathBuf) -> io::Result<Self> {
        host::files::remove::remove_tree(&root.join("uploads"))?;
        for directory in ["blobs", "repositories", "uploads"] {
            host::files::create_dir(&root.join(directory), 0o700)?;
        }
        Ok(Self { root })
    }

    pub fn blob(&self, digest: &str) -> io::Result<PathBuf> {
        Ok(self.root.join("blobs").join(file_name(digest)?))
    }

    pub fn upload(&self, id: &str) -> io::Result<PathBuf> {
        Ok(self.root.join("uploads").join(file_name(id)?))
    }

    /// At the limit it replaces the upload that has been idle longest, since clients need not cancel one.
    pub fn create_upload(&self, id: &str) -> io::Result<()> {
        let mut uploads = Vec::new();
        for entry in std::fs::read_dir(self.root.join("uploads"))? {
            let entry = entry?;
            uploads.push((entry.path().lstat()?.modified()?, entry.path()));
        }

        if uploads.len() >= MAX_UPLOADS
            && let Some((_, idle)) = uploads.iter().min()
        {
            std::fs::remove_file(idle)?;
        }
        std::fs::File::create_new(self.upload(id)?).map(drop)
    }

    fn repository(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.root.join("repositories").join(file_name(name)?))
    }

    /// Turns an upload into a blob, and returns its digest. One that does not have the expected digest is discarded.
    pub async fn commit(&self, id: &str, expected: Option<&str>) -> io::Result<String> {
        let upload = self.upload(id)?;
        let mut file = std::fs::File::open(&upload)?;
        let hashed = small_code::spawn_blocking(move || {
            file.try_lock().map_err(|_| invalid("the upload is still being written"))?;
            let mut hash = digest_io::IoWrapper(Sha256::new());
            io::copy(&mut file, &mut hash)?;
            file.sync_all()?;
            io::Result::Ok((format!("sha256:{}", hex::encode(hash.0.finalize())), file))
        });
        let (digest, _locked) = hashed.await??;

        if expected.is_some_and(|expected| expected != digest) {
            std::fs::remove_file(upload)?;
            return Err(invalid(format!("the content does not match its digest; it has {digest}")));
        }
        std::fs::rename(upload, self.blob(&digest)?)?;
        Ok(digest)
    }

    pub fn manifest(&self, repository: &str, reference: &str) -> io::Result<ManifestRecord> {
        let path = self.repository(repository)?.join(file_name(reference)?);
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    }

    pub fn name_manifest(
        &self,
        repository: &str,
        reference: &str,
        record: &ManifestRecord,
    ) -> io::Result<()> {
        let directory = self.repository(repository)?;
        std::fs::create_dir_all(&directory)?;
        for name in [&record.digest, reference] {
            host::files::write_atomic(
                &directory.join(file_name(name)?),
                &serde_json::to_vec(record)?,
                0o600,
            )?;
        }
        Ok(())
    }

    pub fn repositories(&self) -> io::Result<Vec<String>> {
        list_names(&self.root.join("repositories"))
    }

    pub fn tags(&self, repository: &str) -> io::Result<Vec<String>> {
        list_names(&self.repository(repository)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_in_their_directory() {
        assert_eq!(file_name("team/../app").expect("valid"), "team+..+app");
        for bad in ["", "..", "../a", "a+b", "a\0", "a%2f", &"a".repeat(241)] {
            assert!(file_name(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn abandoned_uploads_do_not_pile_up() {
        let root = tempfile::tempdir().expect("a directory");
        let storage = Storage::open(root.path().to_owned()).expect("a registry");
        for number in 0..=MAX_UPLOADS {
            storage.create_upload(&number.to_string()).expect("an upload");
        }

        let uploads = list_names(&root.path().join("uploads")).expect("the uploads");
        assert_eq!(uploads.len(), MAX_UPLOADS);
        assert!(uploads.contains(&MAX_UPLOADS.to_string()));
    }
}
