//! A second copy of a small record that nothing else can rebuild, called `.NAME.spare`.
//!
//! It is used only if the record is damaged. A missing record stays missing, because administrators remove records
//! without knowing of their copies.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use offload::fs::File;

use super::FileError;

/// Decodes the contents of the file at a path.
pub type Decode<'a, T> = &'a dyn Fn(&Path, &[u8]) -> Result<T, FileError>;

/// The copy of a record.
#[must_use]
pub fn path_of(record: &Path) -> PathBuf {
    let mut name = std::ffi::OsString::from(".");
    name.push(record.file_name().unwrap_or_default());
    name.push(".spare");
    record.with_file_name(name)
}

/// The record whose copy this is, if it is one.
#[must_use]
pub fn record_of(spare: &Path) -> Option<PathBuf> {
    let name = spare.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(".spare")?;
    Some(spare.with_file_name(name))
}

/// Writes a private record durably, and then its copy.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    crate::files::write_atomic(path, bytes, 0o600)?;
    update(path, bytes);
    Ok(())
}

/// Makes the copy of a record have these contents. It is not synced: the next start mends what a power cut leaves of it.
pub fn update(record: &Path, bytes: &[u8]) {
    let spare = path_of(record);
    if offload::fs::read(&spare).is_ok_and(|present| present == bytes) {
        return;
    }

    let written = super::remove_entry(&spare)
        .and_then(|()| File::options().write(true).create_new(true).mode(0o600).open(&spare))
        .and_then(|mut file| file.write_all(bytes));
    // A full disk would otherwise give a warning for every record.
    if let Err(error) = written {
        tracing::debug!(%error, path = %spare.display(), "failed to write the spare copy of a record");
    }
}

/// Removes the copy of a record.
pub fn remove(record: &Path) -> io::Result<()> {
    crate::files::remove::remove_tree(&path_of(record))
}

/// Reads a record, or its copy if it is damaged; `None` if it is missing. Writes nothing.
pub fn read<T>(path: &Path, decode: Decode<'_, T>) -> Result<Option<T>, FileError> {
    read_either(path, decode, None)
}

/// Like [`read`], but replaces whichever of the two is damaged. A damaged record is set aside below `owner`.
pub fn read_and_mend<T>(path: &Path, decode: Decode<'_, T>, owner: &Path) -> Result<Option<T>, FileError> {
    read_either(path, decode, Some(owner))
}

fn read_either<T>(path: &Path, decode: Decode<'_, T>, owner: Option<&Path>) -> Result<Option<T>, FileError> {
    let mut record = None;
    let mut accept = |bytes: &[u8]| decode(path, bytes).map(|decoded| record = Some(decoded));
    find_intact(path, &mut accept, owner)?;
    Ok(record)
}

fn find_intact(
    path: &Path,
    accept: &mut dyn FnMut(&[u8]) -> Result<(), FileError>,
    owner: Option<&Path>,
) -> Result<(), FileError> {
    let mut read_accepted = |file: &Path| match super::read(file)? {
        Some(bytes) => accept(&bytes).map(|()| Some(bytes)),
        None => Ok(None),
    };

    let damage = match read_accepted(path) {
        Ok(Some(bytes)) if owner.is_some() => {
            update(path, &bytes);
            return Ok(());
        }
        Err(FileError::Damaged { damage, .. }) => damage,
        other => return other.map(drop),
    };

    let bytes = match read_accepted(&path_of(path)) {
        Ok(Some(bytes)) => bytes,
        Err(error @ FileError::Access { .. }) => return Err(error),
        _ => return Err(damage.at(path)),
    };
    if let Some(owner) = owner
        && let Err(error) = super::replace(path, &bytes, &damage, owner)
    {
        tracing::warn!(%error, "failed to replace a damaged record; using its spare copy");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use offload::fs;

    use super::*;
    use crate::files::damage::{decode_json, with_checksum};

    #[test]
    fn either_copy_mends_the_other_and_a_removed_record_stays_removed() {
        let owner = tempfile::tempdir().expect("a directory");
        let path = owner.path().join("record");
        let intact = with_checksum(br#"{"name":"web"}"#.to_vec());
        let decode = |path: &Path, bytes: &[u8]| decode_json::<serde_json::Value>(path, bytes, None);
        let mend = || read_and_mend(&path, &decode, owner.path());
        write(&path, &intact).expect("written");

        for file in [&path, &path_of(&path)] {
            fs::write(file, "{").expect("damaged");
            assert_eq!(read(&path, &decode).expect("one is intact").expect("a record")["name"], "web");
            assert_eq!(fs::read(file).expect("unchanged"), b"{");
            mend().expect("one is intact");
            assert_eq!(fs::read(file).expect("mended"), intact);
        }
        assert_eq!(fs::read(owner.path().join("damaged/1-record")).expect("set aside"), b"{");

        fs::remove_file(&path).expect("removed");
        assert_eq!(mend().expect("no error"), None);

        for file in [&path, &path_of(&path)] {
            fs::write(file, "").expect("damaged");
        }
        assert!(matches!(mend(), Err(FileError::Damaged { path: named, .. }) if named == path));
    }
}
