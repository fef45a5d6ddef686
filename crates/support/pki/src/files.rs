//! Private files (mode 0600) that are replaced atomically: written to a temporary file, synced and renamed.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use offload::fs::{self, File};

use crate::error::PkiError;

/// The bytes of a file; `None` if there is none.
pub fn read(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(PkiError::Damaged { path: path.to_owned(), why: "it is not text".to_owned() })
        }
        Err(error) => Err(PkiError::File { path: path.to_owned(), error }),
    }
}

/// Atomically writes a file with mode 0600, creating its directory with mode 0700 if needed.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), PkiError> {
    replace_atomically(path, bytes).map_err(|error| PkiError::File { path: path.to_owned(), error })
}

fn replace_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all_with_mode(directory, 0o700)?;

    let temporary = temporary_path(path);
    // Remove a leftover from a crash, so that the file gets this process's mode and owner.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);

    fs::rename(&temporary, path)?;
    File::open(directory)?.sync_all()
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
