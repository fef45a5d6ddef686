//! The encryption key file, created at the first start and readable only by its owner.
//!
//! It has one key per line, as `ID HEX`, and the first one encrypts. IDs are random, so that a regenerated key is not
//! mistaken for a lost one. Lines that begin with `#` are comments.

use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use hex::FromHex;
use offload::fs::{self, File};

use crate::cipher::{Encryption, EncryptionKey, Random};
use crate::disk::parent_directory;
use crate::error::StoreError;

/// The largest key file. A real one has a few lines.
const MAX_KEY_FILE_BYTES: u64 = 64 << 10;

impl Encryption {
    /// Encrypts the values under these prefixes with the keys of a file, which is created durably if it is missing.
    pub fn from_key_file(
        path: &Path,
        prefixes: Vec<String>,
        random: &Random,
    ) -> Result<Encryption, StoreError> {
        let keys = match fs::metadata(path) {
            Ok(metadata) => read_key_file(path, metadata.permissions().mode() & 0o777, metadata.len())?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => vec![create_key_file(path, random)?],
            Err(error) => return Err(io_error("reading", path, error)),
        };
        Ok(Encryption { prefixes, keys })
    }
}

impl EncryptionKey {
    /// The keys in the text of the key file at `path`.
    pub fn parse_all(path: &Path, text: &str) -> Result<Vec<EncryptionKey>, StoreError> {
        parse_key_file(path, text)
    }

    /// The key's line in a key file.
    pub fn to_line(&self) -> String {
        format_line(self)
    }
}

fn read_key_file(path: &Path, mode: u32, size: u64) -> Result<Vec<EncryptionKey>, StoreError> {
    if mode & 0o077 != 0 {
        return Err(invalid_file_error(path, format!("others can read it (mode {mode:o}); run chmod 600")));
    }
    if size > MAX_KEY_FILE_BYTES {
        return Err(invalid_file_error(path, format!("it is larger than {MAX_KEY_FILE_BYTES} bytes")));
    }

    let text = fs::read_to_string(path).map_err(|error| io_error("reading", path, error))?;
    parse_key_file(path, &text)
}

fn create_key_file(path: &Path, random: &Random) -> Result<EncryptionKey, StoreError> {
    let mut id = [0; 4];
    let mut secret = [0; 32];
    random(&mut id)
        .and_then(|()| random(&mut secret))
        .map_err(|error| io_error("generating a key for", path, error))?;
    let key = EncryptionKey { id: u32::from_le_bytes(id), secret };

    write_durably(path, &format_line(&key)).map_err(|error| io_error("creating", path, error))?;
    tracing::info!(file = %path.display(), "created the encryption key file; back it up with the store");
    Ok(key)
}

/// Writes the file atomically and syncs it, because a lost key means lost data.
fn write_durably(path: &Path, text: &str) -> io::Result<()> {
    let directory = parent_directory(path);
    fs::create_dir_all(directory)?;

    let mut temporary = PathBuf::from(path);
    temporary.as_mut_os_string().push(".tmp");
    let mut options = File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;

    fs::rename(&temporary, path)?;
    File::open(directory)?.sync_all()
}

fn format_line(key: &EncryptionKey) -> String {
    format!("{} {}\n", key.id, hex::encode(key.secret))
}

fn parse_key_file(path: &Path, text: &str) -> Result<Vec<EncryptionKey>, StoreError> {
    let mut keys = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let Some(key) = parse_line(line) else {
            // The line is secret, so the error does not quote it.
            return Err(invalid_file_error(path, format!("line {} is not `ID HEX`", number + 1)));
        };
        keys.push(key);
    }

    if keys.is_empty() { Err(invalid_file_error(path, "it holds no key".to_owned())) } else { Ok(keys) }
}

fn parse_line(line: &str) -> Option<EncryptionKey> {
    let (id, secret) = line.split_once(' ')?;
    Some(EncryptionKey { id: id.parse().ok()?, secret: FromHex::from_hex(secret.trim()).ok()? })
}

fn invalid_file_error(path: &Path, what: String) -> StoreError {
    StoreError::InvalidOptions(format!("encryption key file {}: {what}", path.display()))
}

fn io_error(doing: &str, path: &Path, error: io::Error) -> StoreError {
    StoreError::io(format!("{doing} encryption key file {}", path.display()), error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::system_random;

    fn load(path: &Path) -> Result<Encryption, StoreError> {
        Encryption::from_key_file(path, vec!["/registry/secrets/".to_owned()], &system_random())
    }

    #[test]
    fn a_key_is_created_once_and_readable_only_by_its_owner() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("cred/encryption-key");
        let made = load(&path).expect("made");
        let again = load(&path).expect("read");
        assert_eq!((made.keys[0].id, made.keys[0].secret), (again.keys[0].id, again.keys[0].secret));
        assert_ne!(made.keys[0].secret, [0; 32]);
        let mode = fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().expect("a folder")).expect("listed").count(), 1);
    }

    #[test]
    fn an_invalid_file_is_rejected_without_quoting_it() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("key");
        load(&path).expect("made");
        let good = fs::read_to_string(&path).expect("read");
        for bad in ["", "# none\n", "12 abcd\n", &good.replace(' ', "x"), &good[..good.len() - 3]] {
            fs::write(&path, bad).expect("written");
            let error = load(&path).expect_err(bad).to_string();
            assert!(error.contains("key"), "{error}");
            assert!(!error.contains(good[12..].trim()), "{error}");
        }
        fs::write(&path, format!("# newest first\n7 {}\n{good}", "ab".repeat(32))).expect("written");
        assert_eq!(load(&path).expect("two keys").keys[0].id, 7);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("opened up");
        assert!(load(&path).expect_err("readable by others").to_string().contains("mode 640"));
    }
}
