//! The files of `DATA_DIR/server` that a snapshot holds: keys, certificates, tokens, settings and manifests.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use offload::PathExt;

use crate::support::{list_file_names, read_limited};

/// Contents by path below `DATA_DIR/server`.
pub(crate) type KeyFiles = BTreeMap<String, Vec<u8>>;

/// Gets the name of a file that cannot be read. Unless it returns the error, the file is left out.
type OnUnreadable<'a> = &'a mut dyn FnMut(&str, anyhow::Error) -> Result<()>;

/// The keys that encrypt Secrets at rest.
pub(crate) const STORE_KEYS: &str = "cred/encryption.keys";
pub(crate) const SERVICE_ACCOUNT_KEY: &str = "tls/service-account.key";
/// The files without which the data is of no use.
pub(crate) const REQUIRED: [&str; 3] = ["tls/ca.pem", SERVICE_ACCOUNT_KEY, STORE_KEYS];
/// The user's directory, from which a restore removes nothing.
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const MAX_FILES: usize = 4096;
/// The most bytes of all files, and of one.
pub(crate) const MAX_BYTES: u64 = 64 << 20;
const MAX_FILE_BYTES: u64 = 32 << 20;
const MAX_DEPTH: usize = 16;

const SINGLE_FILES: [&str; 3] = ["cluster-settings.json", "node-token", "token"];
const DIRECTORIES: [&str; 3] = ["tls", "cred", MANIFESTS];
/// A symlink to a kubeconfig elsewhere on this machine.
const EXCLUDED: &str = "cred/kubeconfig-mode";

/// Refuses a name that is not one of a key file, or that collides with one of `files`.
pub(crate) fn check_name(name: &str, files: &KeyFiles) -> Result<()> {
    let is_known = match name.split_once('/') {
        Some((directory, _)) => DIRECTORIES.contains(&directory) && name != EXCLUDED,
        None => SINGLE_FILES.contains(&name),
    };
    let is_plain = name.split('/').all(is_plain_component) && name.split('/').count() <= MAX_DEPTH;
    let collides = files.keys().any(|other| other == name || is_below(name, other) || is_below(other, name));

    ensure!(
        is_known && is_plain && !collides,
        "the file name {:?} is not allowed",
        name.chars().take(200).collect::<String>()
    );
    Ok(())
}

pub(crate) fn is_plain_component(component: &str) -> bool {
    !["", ".", ".."].contains(&component) && component.len() <= 250 && !component.contains('\0')
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

/// Refuses files among which a required one is missing.
pub(crate) fn require_complete(files: &KeyFiles) -> Result<()> {
    for name in REQUIRED {
        ensure!(
            files.get(name).is_some_and(|contents| !contents.is_empty()),
            "server/{name} is missing or empty"
        );
    }
    Ok(())
}

/// Reads the files that exist. Symlinks are followed. A manifest that cannot be included is skipped with a warning.
/// `unreadable` decides about any other such file. They are added to `files`, which count towards the limits.
pub(crate) fn collect(server: &Path, mut files: KeyFiles, unreadable: OnUnreadable<'_>) -> Result<KeyFiles> {
    for name in SINGLE_FILES.into_iter().chain(DIRECTORIES) {
        add_recursively(server, name, &mut files, unreadable)?;
    }
    Ok(files)
}

fn add_recursively(
    server: &Path,
    name: &str,
    files: &mut KeyFiles,
    unreadable: OnUnreadable<'_>,
) -> Result<()> {
    let path = server.join(name);
    let added = if path.is_directory() && name.split('/').count() < MAX_DEPTH {
        add_directory(server, name, files, unreadable)
    } else if path.is_regular_file() && name != EXCLUDED {
        add_file(&path, name, files)
    } else {
        Ok(())
    };

    match added {
        // A file that is gone may have been renamed since the listing.
        Err(error) if name.starts_with(MANIFESTS) || !path.is_present() => {
            tracing::warn!("leaving out {}: {error:#}", path.display());
            Ok(())
        }
        Err(error) if path.is_regular_file() => unreadable(name, error),
        added => added,
    }
}

fn add_directory(
    server: &Path,
    name: &str,
    files: &mut KeyFiles,
    unreadable: OnUnreadable<'_>,
) -> Result<()> {
    for entry in list_file_names(&server.join(name))? {
        // Hidden entries are temporary files, or directories such as `.git`.
        if !entry.starts_with('.') {
            add_recursively(server, &format!("{name}/{entry}"), files, unreadable)?;
        }
    }
    Ok(())
}

fn add_file(path: &Path, name: &str, files: &mut KeyFiles) -> Result<()> {
    check_name(name, files)?;
    ensure!(files.len() < MAX_FILES, "a snapshot holds at most {MAX_FILES} files");

    let used_bytes: u64 = files.values().map(|contents| contents.len() as u64).sum();
    let limit = (MAX_BYTES - used_bytes).min(MAX_FILE_BYTES);
    files.insert(name.to_owned(), read_limited(path, limit)?);
    Ok(())
}
