//! Tells a damaged file from one that is missing, inaccessible or of a newer format, and sets damaged files aside.
//!
//! `data_dir::kinds` says which files of a node may be set aside.

pub mod spare;

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use offload::{PathExt, fs};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::Value;
use small_code::StableSort;

/// The directory for the files that were set aside.
pub const DIRECTORY: &str = "damaged";
/// How many files such a directory keeps.
pub const MAX_KEPT: usize = 16;

/// A share or a loose cable gives I/O errors that pass. A bad sector gives one every time.
const READ_ATTEMPTS: u32 = 3;
const READ_INTERVAL: Duration = Duration::from_millis(300);

/// Begins the last field of a JSON object from [`with_checksum`]. Releases that do not know it ignore it.
const CHECKSUM_FIELD: &[u8] = br#","skiffChecksum":""#;

/// What is wrong with a file.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    /// A directory has the name of a file.
    #[error("it is a directory")]
    IsDirectory,
    /// A file has the name of a directory.
    #[error("it is not a directory")]
    IsNoDirectory,
    /// The disk or its file system reports that the contents are lost.
    #[error("{0}")]
    Unreadable(io::Error),
    /// It is not what was written.
    #[error("its checksum does not match")]
    Checksum,
    /// It is not JSON of the expected type.
    #[error("{0}")]
    Json(serde_json::Error),
    /// Its owner rejects the contents, for this reason.
    #[error("{0}")]
    Contents(String),
}

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file may be intact.
    #[error("failed to access {}: {cause}", path.display())]
    Access {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The file is damaged.
    #[error("{} is damaged: {damage}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        damage: Damage,
    },
    /// A later release wrote the file.
    #[error("{} has format {found}, which only a newer version of Skiff can read", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u64,
    },
}

impl FileError {
    /// The error for a file whose owner rejects its contents.
    pub fn invalid(path: &Path, reason: impl Display) -> Self {
        Damage::Contents(reason.to_string()).at(path)
    }

    /// The error for a file that cannot be written or listed.
    pub fn access(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |cause| Self::Access { path: path.to_owned(), cause }
    }

    /// The error for a failed read.
    #[must_use]
    pub fn of_read(path: &Path, cause: io::Error) -> Self {
        match Errno::from_io_error(&cause) {
            Some(Errno::ISDIR) => Damage::IsDirectory.at(path),
            Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN) => Damage::Unreadable(cause).at(path),
            _ => Self::Access { path: path.to_owned(), cause },
        }
    }
}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        let kind = match &error {
            FileError::Access { cause, .. } => cause.kind(),
            FileError::Damaged { .. } => ErrorKind::InvalidData,
            FileError::NewerFormat { .. } => ErrorKind::Unsupported,
        };
        Self::new(kind, error)
    }
}

impl Damage {
    /// The error for a file with this damage.
    #[must_use]
    pub fn at(self, path: &Path) -> FileError {
        FileError::Damaged { path: path.to_owned(), damage: self }
    }
}

/// The field of a JSON record that numbers its format, and the highest number that this release reads.
#[derive(Clone, Copy, Debug)]
pub struct Format(pub &'static str, pub u32);

/// The contents of a file; `None` if it is missing.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    let mut attempts = 1;
    loop {
        let error = match fs::read(path) {
            Ok(bytes) => return Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => FileError::of_read(path, error),
        };
        let may_pass = matches!(error, FileError::Damaged { damage: Damage::Unreadable(_), .. });
        if !may_pass || attempts == READ_ATTEMPTS {
            return Err(error);
        }

        pause();
        attempts += 1;
    }
}

#[expect(clippy::disallowed_methods, reason = "it is a part of a read, which blocks")]
fn pause() {
    offload::in_place(|| std::thread::sleep(READ_INTERVAL));
}

/// Reads a JSON record, and verifies its checksum if it has one; `None` if it is missing.
pub fn read_json<T: DeserializeOwned>(path: &Path, format: Option<Format>) -> Result<Option<T>, FileError> {
    read(path)?.map(|bytes| decode_json(path, &bytes, format)).transpose()
}

/// Like [`read_json`], for the contents of the file at `path`.
pub fn decode_json<T: DeserializeOwned>(
    path: &Path,
    bytes: &[u8],
    format: Option<Format>,
) -> Result<T, FileError> {
    serde_json::from_value(decode_value(path, bytes, format)?).map_err(|error| Damage::Json(error).at(path))
}

fn decode_value(path: &Path, bytes: &[u8], format: Option<Format>) -> Result<Value, FileError> {
    let record: Value = serde_json::from_slice(bytes).map_err(|error| Damage::Json(error).at(path))?;

    // Before the checksum, which a later format may compute in another way.
    if let Some(Format(field, newest)) = format {
        match record[field].as_u64() {
            None | Some(0) => return Err(FileError::invalid(path, "it has no format")),
            Some(found) if found > newest.into() => {
                return Err(FileError::NewerFormat { path: path.to_owned(), found });
            }
            Some(_) => {}
        }
    }

    verify_checksum(bytes).map_err(|damage| damage.at(path))?;
    Ok(record)
}

/// Detects accidents, not attacks.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    u32::from_be_bytes(*digest.as_ref().first_chunk().expect("a digest has 32 bytes"))
}

/// Adds a checksum to the compact text of a JSON object that has at least one field. A changed byte in a name or a number would
/// otherwise go unnoticed.
#[must_use]
pub fn with_checksum(mut object: Vec<u8>) -> Vec<u8> {
    let closing_brace = object.pop();
    debug_assert_eq!(closing_brace, Some(b'}'));

    let end = checksum_end(&object);
    object.extend(CHECKSUM_FIELD);
    object.extend(end.as_bytes());
    object
}

fn checksum_end(covered: &[u8]) -> String {
    format!("{:08x}\"}}", checksum(covered))
}

/// Verifies a text from [`with_checksum`].
///
/// Stored data: one from an earlier release has none, and passes.
pub fn verify_checksum(object: &[u8]) -> Result<(), Damage> {
    const END_BYTES: usize = 10;
    let Some((rest, end)) = object.trim_ascii_end().split_last_chunk::<END_BYTES>() else { return Ok(()) };

    match rest.strip_suffix(CHECKSUM_FIELD) {
        Some(covered) if checksum_end(covered).as_bytes() != end => Err(Damage::Checksum),
        _ => Ok(()),
    }
}

/// Makes a damaged file count as missing, by [setting it aside](set_aside). Other errors stay.
pub fn or_set_aside<T>(read: Result<Option<T>, FileError>, owner: &Path) -> Result<Option<T>, FileError> {
    match read {
        Err(FileError::Damaged { path, damage }) => set_aside(&path, &damage, owner).map(|()| None),
        read => read,
    }
}

/// Moves a file that can be rebuilt into [`DIRECTORY`] below `owner`, and logs that. Where that fails, as on a full disk, the file is
/// removed. A directory with contents is never removed: Skiff did not put them there.
pub fn set_aside(path: &Path, damage: &Damage, owner: &Path) -> Result<(), FileError> {
    let kept = keep(path, owner, &|target| fs::rename(path, target));
    if kept.is_err() {
        remove_entry(path).map_err(FileError::access(path))?;
    }

    log_damage(path, damage, kept);
    Ok(())
}

/// Sets a damaged file aside and writes a private one in its place. After a crash or a failure, the file is not missing.
pub fn replace(path: &Path, bytes: &[u8], damage: &Damage, owner: &Path) -> Result<(), FileError> {
    let write = || crate::files::write_atomic(path, bytes, 0o600).map_err(FileError::access(path));
    if path.is_directory() {
        set_aside(path, damage, owner)?;
        return write();
    }

    let kept = keep(path, owner, &|target| fs::hard_link(path, target));
    write()?;
    log_damage(path, damage, kept);
    Ok(())
}

fn log_damage(path: &Path, damage: &Damage, kept: io::Result<PathBuf>) {
    let kept_as = kept.map_or_else(|error| format!("nothing: {error}"), |kept| kept.display().to_string());
    tracing::warn!(path = %path.display(), %damage, kept_as, "set aside a damaged file that can be rebuilt");
}

/// The entries are called `NUMBER-NAME`, and those with the lowest numbers are removed first.
fn keep(path: &Path, owner: &Path, create: &dyn Fn(&Path) -> io::Result<()>) -> io::Result<PathBuf> {
    let directory = &owner.join(DIRECTORY);
    fs::create_dir_all_with_mode(directory, 0o700)?;
    let mut kept = Vec::new();
    for entry in directory.entries()? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.split_once('-')?.0.parse::<u32>().ok());
        kept.extend(number.map(|number| (u64::from(number), directory.join(&name))));
    }
    kept.stable_sort_by_key(|(number, _)| *number);

    let number = kept.last().map_or(1, |(last, _)| last + 1);
    let target = directory.join(format!("{number}-{}", path.file_name().unwrap_or_default().display()));
    create(&target)?;

    for (_, oldest) in &kept[..kept.len().saturating_sub(MAX_KEPT - 1)] {
        if let Err(error) = remove_entry(oldest) {
            tracing::warn!(%error, path = %oldest.display(), "failed to remove a file that was set aside");
        }
    }
    Ok(target)
}

fn remove_entry(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir(path),
        // Another process has set it aside.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: Option<Format> = Some(Format("format", 1));

    #[test]
    fn no_changed_byte_changes_what_a_record_says() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("record");
        let intact = with_checksum(br#"{"format":1,"name":"web"}"#.to_vec());

        for (position, bit) in (0..intact.len()).flat_map(|position| (0..8).map(move |bit| (position, bit))) {
            let mut changed = intact.clone();
            changed[position] ^= 1 << bit;
            fs::write(&path, &changed).expect("written");

            match read_json::<Value>(&path, FORMAT) {
                Ok(record) => assert_eq!(record.expect("a record")["name"], "web"),
                Err(FileError::NewerFormat { .. }) => assert_eq!(position, r#"{"format":"#.len()),
                Err(error) => assert!(matches!(error, FileError::Damaged { .. }), "{error}"),
            }
        }
    }

    #[test]
    fn damaged_files_are_set_aside_up_to_a_limit_and_newer_ones_stay() {
        let owner = tempfile::tempdir().expect("a directory");
        let path = owner.path().join("record");
        let read = || or_set_aside(read_json::<Value>(&path, FORMAT), owner.path());

        fs::create_dir_all(path.join("somebody's")).expect("a directory");
        assert_eq!(read().expect("set aside"), None);
        for text in [&b""[..], b"\xff", b"{}", b"[1]"].repeat(MAX_KEPT) {
            fs::write(&path, text).expect("written");
            assert_eq!(read().expect("set aside"), None);
        }

        let kept = owner.path().join(DIRECTORY);
        assert_eq!(kept.entries().expect("listed").count(), MAX_KEPT + 1);
        assert!(kept.join("1-record/somebody's").is_present());
        assert_eq!(fs::read(kept.join("65-record")).expect("the newest"), b"[1]");

        fs::write(&path, r#"{"format":2}"#).expect("written");
        assert!(matches!(read(), Err(FileError::NewerFormat { found: 2, .. })));
        assert!(path.is_present());
    }
}
