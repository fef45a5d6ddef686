//! Damage that shows only when the encryption keys and the embedded store are read.

use std::path::Path;

use anyhow::{Context as _, Result};
use data_dir::checks;
use data_dir::kinds::Remedy;
use data_dir::layout::{CA, EMBEDDED_STORE, ENCRYPTION_KEYS, SERVICE_ACCOUNT_KEY};
use offload::PathExt;
use store::files::StoreFiles;
use store::{Encryption, EncryptionKey, FileDisk, StoreError};

use crate::providers;

/// The data directory's encryption keys, which are created if they are missing.
pub fn load_encryption_keys(data_dir: &Path) -> Result<Encryption> {
    let path = data_dir.join(ENCRYPTION_KEYS);
    if let Some(bytes) = host::files::damage::read(&path)?
        && let Err(error) = EncryptionKey::parse_all(&path, &String::from_utf8_lossy(&bytes))
    {
        anyhow::bail!("{error}, so it is damaged. {}", Remedy::SharedKey.text(Path::new(ENCRYPTION_KEYS)));
    }

    Ok(Encryption::from_key_file(&path, providers::encrypted_prefixes(), &store::system_random())?)
}

/// Names the key file if a value does not decrypt. A changed digit leaves that file well-formed.
pub fn blame_keys(error: StoreError, data_dir: &Path) -> anyhow::Error {
    if !matches!(error, StoreError::Encryption(_) | StoreError::UnknownEncryptionKey { .. }) {
        return error.into();
    }

    anyhow::anyhow!(
        "{} is damaged or outdated: {error}. {}",
        data_dir.join(ENCRYPTION_KEYS).display(),
        Remedy::SharedKey.text(Path::new(ENCRYPTION_KEYS))
    )
}

/// Fails if a server would not start on these keys, or on this embedded store. Writes nothing, and the server may be running.
pub fn verify_files(data_dir: &Path, is_embedded: bool) -> Result<()> {
    checks::refuse_interrupted_restore(data_dir)?;
    let has_store = is_embedded && checks::has_embedded_store(data_dir)?;
    if has_store {
        checks::require_keys(
            data_dir,
            &[CA, SERVICE_ACCOUNT_KEY, ENCRYPTION_KEYS],
            "the embedded store holds data",
        )?;
    }
    if !data_dir.join(ENCRYPTION_KEYS).is_present() {
        return Ok(());
    }

    let encryption = load_encryption_keys(data_dir)?;
    if !has_store {
        return Ok(());
    }
    let disk = FileDisk::for_reading(data_dir.join(EMBEDDED_STORE));
    let read = StoreFiles::open(&disk, &encryption).and_then(|files| files.for_each(&mut |_, _| Ok(())));
    read.map_err(|error| blame_keys(error, data_dir)).context("cannot read the store")
}
