//! Puts a new binary on trial, so that a machine ends on a working one wherever the upgrade is killed or loses power.
//!
//! During a trial the old binary has a second name, and the upgrade holds a lock. That name without the lock means that the
//! upgrade has died. A drop-in checks for this before each start of the service, since the new binary may not run at all.
//! Going back is one rename, and needs no disk space.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use host::mount::bind_mounts::is_same_file;
use offload::PathExt;
use offload::fs::{File, TryLockError};

use crate::service::{BINARY, UNIT_DIRECTORY, has_unit, is_installed_binary, systemctl, unit_name};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The files of an upgrade. The old version writes them and the new one reads them, so their names must stay.
pub(crate) struct Trial {
    pub installed: PathBuf,
    /// The new binary before its trial.
    pub staged: PathBuf,
    /// The old binary during the trial.
    pub fallback: PathBuf,
    /// The drop-in.
    guard: PathBuf,
    lock: PathBuf,
    /// The output of an upgrade that the service has started.
    pub log: PathBuf,
    /// Why that upgrade has failed.
    pub failure: PathBuf,
}

impl Trial {
    /// The files of this machine.
    pub fn of(role: &str) -> Trial {
        Trial::below(Path::new("/"), role)
    }

    pub fn below(root: &Path, role: &str) -> Trial {
        let installed = root.join(BINARY);
        Trial {
            staged: installed.with_file_name(".skiff.staged"),
            fallback: installed.with_file_name("skiff.fallback"),
            guard: root.join(UNIT_DIRECTORY).join(format!("{}.d/skiff-upgrade.conf", unit_name(role))),
            lock: root.join("run/skiff-upgrade.lock"),
            log: root.join("run/skiff-upgrade.log"),
            failure: root.join("run/skiff-upgrade.error"),
            installed,
        }
    }

    /// Takes the lock, unless another upgrade has it.
    pub fn try_lock(&self) -> Result<Option<File>> {
        let failed = || format!("cannot lock {}", self.lock.display());
        let file =
            File::options().create(true).append(true).mode(0o600).open(&self.lock).with_context(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).with_context(failed),
        }
    }

    /// Whether the installed binary has yet to prove itself.
    pub fn is_open(&self) -> bool {
        self.fallback.is_present()
    }

    /// Writes the drop-in. `ExecCondition` runs before an administrator's `ExecStartPre`, which may call the binary.
    pub fn write_guard(&self) -> Result<()> {
        let [fallback, installed, lock] =
            [&self.fallback, &self.installed, &self.lock].map(|path| path.display());
        let text = format!(
            "# Exists while Skiff is upgraded. Puts the old binary back if the upgrade has died.\n\
             [Service]\n\
             ExecCondition=/bin/sh -c 'umask 077; test -e {fallback} && flock -n {lock} mv -f {fallback} {installed}; exit 0'\n"
        );

        let failed = || format!("cannot write {}", self.guard.display());
        let directory = self.guard.parent().with_context(failed)?;
        offload::fs::create_dir_all(directory).with_context(failed)?;
        sync_parent(directory)?;
        host::files::write_atomic(&self.guard, text.as_bytes(), 0o644).with_context(failed)
    }

    /// Installs the staged binary. Each step is durable before the next.
    pub fn begin(&self) -> Result<()> {
        sync(&self.staged)?;
        if let Err(error) = offload::fs::hard_link(&self.installed, &self.fallback) {
            tracing::debug!(%error, "cannot link the installed binary; copying it");
            crate::service::install_binary(&self.installed, &self.fallback)?;
        }
        sync_parent(&self.fallback)?;

        offload::fs::rename(&self.staged, &self.installed)
            .with_context(|| format!("cannot replace {}", self.installed.display()))?;
        sync_parent(&self.installed)
    }

    /// Keeps the installed binary.
    pub fn commit(&self) -> Result<()> {
        remove_if_exists(&self.fallback)?;
        sync_parent(&self.fallback)
    }

    /// Puts the old binary back, if a trial is open.
    pub fn roll_back(&self) -> Result<()> {
        if !self.is_open() {
            return Ok(());
        }
        offload::fs::rename(&self.fallback, &self.installed)
            .with_context(|| format!("cannot restore {}", self.fallback.display()))?;
        // If the binary had not been replaced yet, the two names are one file, and the rename has kept both.
        self.commit()
    }

    /// Removes the drop-in, unless it is still needed.
    pub async fn finish(&self) -> Result<()> {
        if self.is_open() || !self.guard.is_present() {
            return Ok(());
        }
        // The drop-in does not sync its rename, which must not be lost once the drop-in is gone.
        sync_parent(&self.installed)?;
        self.remove_guard()?;
        systemctl(&["daemon-reload"]).await
    }

    fn remove_guard(&self) -> Result<()> {
        remove_if_exists(&self.guard)?;
        let Some(directory) = self.guard.parent() else { return Ok(()) };
        if !directory.is_link() && directory.entries().is_ok_and(|mut entries| entries.next().is_none()) {
            offload::fs::remove_dir(directory)
                .with_context(|| format!("cannot remove {}", directory.display()))?;
        }
        Ok(())
    }

    /// Removes everything but the installed binary.
    pub fn remove_files(&self) -> Result<()> {
        for path in [&self.fallback, &self.staged, &self.log, &self.failure, &self.lock] {
            remove_if_exists(path)?;
        }
        self.remove_guard()
    }
}

/// What an upgrade means for a running binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The previous binary may still be put back.
    OnTrial,
    /// It stays.
    Kept,
    /// Another one is installed, and a restart will follow.
    Replaced,
}

impl Standing {
    /// That of the binary which this process runs.
    pub fn of_this_process() -> Self {
        if !is_installed_binary() {
            return Self::Kept;
        }
        // Only the drop-in differs between the roles.
        Self::of(Path::new("/proc/self/exe"), &Trial::of("agent"))
    }

    /// Waits while this process is on trial.
    pub async fn after_trial() -> Self {
        loop {
            match Self::of_this_process() {
                Self::OnTrial => tokio::time::sleep(WATCH_INTERVAL).await,
                standing => return standing,
            }
        }
    }

    fn of(running: &Path, trial: &Trial) -> Self {
        // In this order, a rollback in between is not taken for a commit.
        let is_open = trial.is_open();
        match (is_same_file(running, &trial.installed), is_open) {
            (false, _) => Self::Replaced,
            (true, true) => Self::OnTrial,
            (true, false) => Self::Kept,
        }
    }
}

/// Runs in the service from its start, and cleans up after an upgrade that has died or dies later. Otherwise a new binary that
/// does start would stay on trial, and be replaced at some restart months later.
pub async fn watch(role: &str) -> Result<()> {
    // A server's agent has no unit, and may restart while the server receives a binary.
    if !is_installed_binary() || !has_unit(role) {
        return Ok(());
    }
    let trial = Trial::of(role);
    if trial.staged.is_present()
        && let Some(_lock) = trial.try_lock()?
    {
        remove_if_exists(&trial.staged)?;
    }

    while trial.guard.is_present() {
        let Some(_lock) = trial.try_lock()? else {
            tokio::time::sleep(WATCH_INTERVAL).await;
            continue;
        };
        let is_on_trial = trial.is_open();
        trial.roll_back()?;
        trial.finish().await?;
        if is_on_trial {
            tracing::warn!("an upgrade was interrupted; restarting with the previous binary");
            systemctl(&["restart", &unit_name(role), "--no-block"]).await?;
        }
    }
    Ok(())
}

pub(crate) fn remove_if_exists(path: &Path) -> Result<()> {
    match offload::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

fn sync_parent(path: &Path) -> Result<()> {
    sync(path.parent().unwrap_or(path))
}

fn sync(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .with_context(|| format!("cannot sync {}", path.display()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A machine whose installed binary has the contents `v1`.
    pub(crate) fn machine_with_staged(contents: &str) -> (tempfile::TempDir, Trial) {
        let root = tempfile::tempdir().expect("a directory");
        for directory in ["run", "usr/local/bin"] {
            std::fs::create_dir_all(root.path().join(directory)).expect("a directory");
        }
        let trial = Trial::below(root.path(), "server");
        std::fs::write(&trial.installed, "v1").expect("a file");
        std::fs::write(&trial.staged, contents).expect("a file");
        trial.write_guard().expect("the drop-in");
        (root, trial)
    }

    /// Runs the drop-in's command, and returns the binary that would start.
    async fn start_service(trial: &Trial) -> String {
        let guard = std::fs::read_to_string(&trial.guard).expect("the drop-in");
        let (_, command) = guard.split_once("ExecCondition=").expect("a command");
        host::process::run("sh", &["-c", command]).await.expect("it never prevents a start");
        std::fs::read_to_string(&trial.installed).expect("a binary")
    }

    #[tokio::test]
    async fn after_a_crash_at_any_step_only_a_committed_binary_starts() {
        type Steps = fn(&Trial) -> Result<()>;
        let crashes: [(Steps, &str); 5] = [
            (|_| Ok(()), "v1"),
            (|trial| Ok(std::fs::hard_link(&trial.installed, &trial.fallback)?), "v1"),
            (Trial::begin, "v1"),
            (|trial| trial.begin().and_then(|()| trial.roll_back()), "v1"),
            (|trial| trial.begin().and_then(|()| trial.commit()), "v2"),
        ];
        for (index, (steps, expected)) in crashes.into_iter().enumerate() {
            let (_root, trial) = machine_with_staged("v2");
            steps(&trial).expect("the steps before the crash");
            assert_eq!(start_service(&trial).await, expected, "crash {index}");

            trial.roll_back().expect("the service cleans up");
            assert!(!trial.is_open(), "crash {index}");
            assert_eq!(start_service(&trial).await, expected, "crash {index}");
        }
    }

    #[test]
    fn a_binary_can_tell_a_commit_from_a_rollback() {
        type Step = fn(&Trial) -> Result<()>;
        for (end, expected) in
            [(Trial::commit as Step, Standing::Kept), (Trial::roll_back, Standing::Replaced)]
        {
            let (root, trial) = machine_with_staged("v2");
            let running = root.path().join("running");
            std::fs::hard_link(&trial.staged, &running).expect("a link");

            trial.begin().expect("installed");
            assert_eq!(Standing::of(&running, &trial), Standing::OnTrial);
            end(&trial).expect("ended");
            assert_eq!(Standing::of(&running, &trial), expected);
        }
    }

    #[tokio::test]
    async fn a_running_upgrade_keeps_its_binary_and_excludes_another() {
        let (_root, trial) = machine_with_staged("v2");
        let _lock = trial.try_lock().expect("a file").expect("the lock");
        trial.begin().expect("installed");

        assert_eq!(start_service(&trial).await, "v2");
        assert!(trial.try_lock().expect("a file").is_none());
    }
}
