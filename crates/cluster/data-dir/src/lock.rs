//! The lock that keeps a second server or agent off a data directory.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use offload::PathExt;
use offload::fs::{File, TryLockError};

use crate::checks::exists;
use crate::ownership::{self, Claim};

/// An exclusive lock on `DATA_DIR/server` or `DATA_DIR/agent`. It is taken on the directory itself and creates no file.
pub struct RoleLock {
    data_dir: PathBuf,
    role: &'static str,
    held: Option<File>,
    claim: Option<Claim>,
}

impl RoleLock {
    /// Takes the lock if the directory exists; otherwise [`RoleLock::create`] does later. Refuses another program's data
    /// directory, and writes nothing.
    pub fn acquire(data_dir: &Path, role: &'static str) -> Result<RoleLock> {
        ownership::refuse_foreign(data_dir)?;
        let claim = Claim::prepare(data_dir)?;

        let mut lock = RoleLock { data_dir: data_dir.to_owned(), role, held: None, claim };
        if exists(&data_dir.join(role))? {
            lock.take()?;
        }
        Ok(lock)
    }

    /// Creates the directory, takes the lock unless it is held already, and marks the data directory as Skiff's.
    /// Directories that somebody else created, as with `mkdir -p`, become private.
    pub fn create(&mut self) -> Result<()> {
        self.take()?;

        for name in ownership::MAIN_DIRECTORIES {
            let path = self.data_dir.join(name);
            // Some file systems have no modes, and a start must work on them.
            if let Err(error) = close_to_other_users(&path) {
                tracing::warn!(%error, "failed to remove other users' access to {}", path.display());
            }
        }

        match self.claim.take() {
            Some(claim) => claim.record(&self.data_dir),
            None => Ok(()),
        }
    }

    fn take(&mut self) -> Result<()> {
        if self.held.is_some() {
            return Ok(());
        }

        let path = self.data_dir.join(self.role);
        // Pods in user namespaces must be able to search the parents.
        host::files::create_dir_if_missing(&self.data_dir, 0o700)
            .with_context(|| format!("cannot create {}", self.data_dir.display()))?;
        let opened = offload::fs::create_dir_all_with_mode(&path, 0o700).and_then(|()| File::open(&path));
        let directory = opened.with_context(|| format!("cannot open {}", path.display()))?;

        match directory.try_lock() {
            Ok(()) => self.held = Some(directory),
            Err(TryLockError::WouldBlock) => bail!(
                "another {} runs on {}, which is in use by another process; stop it first, or give this one a --data-dir \
                 of its own",
                self.role,
                self.data_dir.display()
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {}: {error}", path.display()),
        }
        Ok(())
    }
}

/// Whoever can list a directory can also lock it. One that other users can only pass through was set up that way, by the
/// administrator or for pods in user namespaces, and stays as it is.
fn close_to_other_users(directory: &Path) -> io::Result<()> {
    let mode = match directory.stat() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?.mode() & 0o7777,
    };
    if mode & 0o006 == 0 {
        return Ok(());
    }

    let removed = if has_shared_entry(directory)? { 0o006 } else { 0o007 };
    host::files::set_mode(directory, mode & !removed)
}

/// Whether an entry was given to another user or group, such as `server/manifests` to a deployment's user, or is a
/// directory that other users are meant to pass through.
fn has_shared_entry(directory: &Path) -> io::Result<bool> {
    let own = directory.stat()?;
    for entry in offload::fs::read_dir(directory)? {
        let entry = entry?;
        // A volume belongs to whichever user its pod chose.
        if entry.file_name().as_encoded_bytes().starts_with(b"pvc-") {
            continue;
        }

        let metadata = match entry.path().lstat() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        let is_search_only = metadata.is_dir() && metadata.mode() & 0o007 == 0o001;
        if is_search_only || metadata.uid() != own.uid() || metadata.gid() != own.gid() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_from_mkdir_become_private_but_keep_a_passage() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| data_dir.path().join(name);
        for name in ["server", "server/manifests", "agent", "storage"] {
            host::files::create_dir(&path(name), 0o755).expect("a directory");
        }
        host::files::create_dir(&path("agent/containerd"), 0o701).expect("a directory");

        RoleLock::acquire(data_dir.path(), "server").expect("it is free").create().expect("the lock");

        let modes = ["server", "agent", "storage"].map(|name| path(name).stat().expect(name).mode() & 0o777);
        assert_eq!(modes, [0o750, 0o751, 0o750]);
    }
}
