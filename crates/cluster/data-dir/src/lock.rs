//! The lock that keeps a second server or agent off a data directory.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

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
    pub fn create(&mut self) -> Result<()> {
        self.take()?;
        self.claim.take().map_or(Ok(()), |claim| claim.record(&self.data_dir))
    }

    fn take(&mut self) -> Result<()> {
        if self.held.is_some() {
            return Ok(());
        }
        let path = self.data_dir.join(self.role);
        // Pods in user namespaces must be able to search the parents.
        host::files::create_dir_if_missing(&self.data_dir, 0o700)
            .with_context(|| format!("cannot create {}", self.data_dir.display()))?;
        let opened =
            DirBuilder::new().recursive(true).mode(0o700).create(&path).and_then(|()| File::open(&path));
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
