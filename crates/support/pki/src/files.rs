//! Private files (mode 0600) that are replaced atomically: written to a temporary file, synced and renamed.

use std::io;
use std::path::{Path, PathBuf};

use offload::fs;

use crate::error::PkiError;

/// The bytes of a file; `None` if there is none.
pub fn read(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(PkiError::Damaged { path: path.to_owned(), why: "it is not text".to_owned() })
        }
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => {
            Err(PkiError::damaged(path, "it is a directory"))
        }
        Err(error) => Err(PkiError::File { path: path.to_owned(), error }),
    }
}

/// Atomically writes a file with mode 0600, creating its directory with mode 0700 if needed.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), PkiError> {
    replace_atomically(path, bytes).map_err(|error| PkiError::File { path: path.to_owned(), error })
}

fn replace_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all_with_mode(directory, 0o700)?;
    }
    offload::replace_file(path, &temporary_path(path), bytes, 0o600)
}

fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    path.with_file_name(name)
}

/// Writes a private file unless it already has this content.
pub fn write_if_changed(path: &Path, text: &str) -> Result<(), PkiError> {
    if read(path).ok().flatten().as_deref() == Some(text) {
        return Ok(());
    }
    write(path, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_all_succeed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = &directory.path().join("key");

        std::thread::scope(|scope| {
            for text in ["first", "second"] {
                scope.spawn(move || {
                    for _ in 0..25 {
                        write(path, text.as_bytes()).expect("written");
                        let found = read(path).expect("read");
                        assert!(matches!(found.as_deref(), Some("first" | "second")), "{found:?}");
                    }
                });
            }
        });
    }
}
