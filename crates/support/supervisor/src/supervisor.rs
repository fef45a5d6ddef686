//! The life of one supervised process.

use std::path::PathBuf;
use std::time::Duration;

use host::process::Identity;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use transport::retry::Backoff;

use crate::failure::{Failure, FailureKind};
use crate::reports::{RECOVERY_TIME, Reports, Streak};
use crate::supervised::{Supervised, kill};
use crate::watchdog::{Hang, wait_for_response};

pub(crate) const RESTART_BACKOFF: Backoff = Backoff::from_millis(20, 10_000);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Each hang in a row doubles the watchdog's limits, up to this factor, in case the process only needs longer.
const MAX_PATIENCE: u32 = 8;
/// How often a process is looked for if the kernel cannot signal its exit, as when no descriptor is left.
const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a supervisor last saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The first attempt has not ended yet.
    Starting,
    /// The process has responded.
    Running(Identity),
    /// The last attempt has failed.
    Failed,
}

/// What is wrong with a process that has not exited.
enum Trouble {
    Hang(Hang),
    LostFile(PathBuf),
}

/// Keeps one process running. Dropping it leaves the process alone.
pub struct Supervisor<'a> {
    supervised: &'a dyn Supervised,
    state: watch::Sender<State>,
    streak: Streak,
    patience: u32,
    /// The last process that this supervisor has started itself.
    spawned: Option<Identity>,
}

impl<'a> Supervisor<'a> {
    /// A supervisor that has done nothing yet.
    pub fn new(supervised: &'a dyn Supervised, reports: &Reports) -> Self {
        let streak = Streak::new(supervised.name(), reports);
        Self { supervised, state: watch::Sender::new(State::Starting), streak, patience: 1, spawned: None }
    }

    /// Follows the state.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Runs until the process must not be restarted, and returns why.
    pub async fn keep_running(mut self) -> anyhow::Error {
        let rotation = host::files::daemon_log::keep_rotating(self.supervised.log_file());
        tokio::select! {
            error = self.restart_after_failures() => error,
            () = rotation => unreachable!("the rotation does not end"),
        }
    }

    async fn restart_after_failures(&mut self) -> anyhow::Error {
        let mut backoff = RESTART_BACKOFF;
        loop {
            let failure = match self.adopt_or_start().await {
                Ok(process) => self.wait_for_failure(process).await,
                Err(failure) => failure,
            };
            self.state.send_replace(State::Failed);
            if let Err(error) = self.supervised.check_restart() {
                return error;
            }

            tracing::error!(error = %failure, "restarting {}", failure.name);
            match failure.kind {
                FailureKind::Stuck(_) => self.streak.report(failure.to_string()),
                _ => self.streak.add_failure(failure.to_string()),
            }
            backoff.wait().await;
        }
    }

    /// For commands: returns a process that responds. Only an adopted one that hangs gets a successor.
    pub async fn ensure_running(mut self) -> Result<Identity, Failure> {
        loop {
            let process = self.adopt_or_start().await?;
            let outcome = tokio::select! {
                () = wait_for_exit(process) => Err(FailureKind::exited(self.supervised)),
                outcome = self.wait_until_running(process) => match outcome {
                    Ok(()) => return Ok(process),
                    Err(hang) => Ok(hang),
                },
            };

            let kind = match outcome {
                Ok(hang) => self.kill_hung(process, hang).await,
                Err(kind) => kind,
            };
            let failure = self.failure(kind);
            if self.spawned.is_some() || !matches!(failure.kind, FailureKind::Hung { .. }) {
                return Err(failure);
            }
            tracing::warn!(error = %failure, "restarting {}", failure.name);
        }
    }

    /// Adopts the running process if it is current, and otherwise starts one. Does not wait for a response.
    pub async fn adopt_or_start(&mut self) -> Result<Identity, Failure> {
        let supervised = self.supervised;
        let name = supervised.name();
        let cannot_start = |error| Failure { name, kind: FailureKind::Start(error) };

        if let Some(running) = supervised.find().await.map_err(cannot_start)? {
            let is_current = supervised.is_current(running).await.unwrap_or_else(|error| {
                tracing::warn!(error = format!("{error:#}"), "keeping {name} with the settings that it has");
                true
            });
            if is_current {
                tracing::info!(pid = running.pid, "adopted {name}");
                return Ok(running);
            }

            tracing::info!(pid = running.pid, "replacing {name}, whose configuration or binary has changed");
            supervised.retire(running).await.map_err(|error| self.failure(FailureKind::Stuck(error)))?;
        }

        let started = supervised.spawn().await.map_err(cannot_start)?;
        tracing::info!(pid = started.pid, "started {name}");
        self.spawned = Some(started);
        Ok(started)
    }

    /// Returns when the process has exited, has lost a file, or has hung and was killed.
    pub async fn wait_for_failure(&mut self, process: Identity) -> Failure {
        let supervised = self.supervised;
        let trouble = tokio::select! {
            () = wait_for_exit(process) => None,
            trouble = self.wait_for_trouble(process) => Some(trouble),
        };

        let kind = match trouble {
            Some(Trouble::Hang(hang)) => self.kill_hung(process, hang).await,
            Some(Trouble::LostFile(file)) => FailureKind::LostFile(file),
            None => FailureKind::exited(supervised),
        };
        self.failure(kind)
    }

    async fn wait_for_trouble(&mut self, process: Identity) -> Trouble {
        if let Err(hang) = self.wait_until_running(process).await {
            return Trouble::Hang(hang);
        }

        let supervised = self.supervised;
        tokio::select! {
            never = supervised.accompany(process) => match never {},
            trouble = self.keep_probing(process) => trouble,
        }
    }

    async fn wait_until_running(&self, process: Identity) -> Result<(), Hang> {
        // A start may wait for other programs, and looks idle meanwhile.
        let patience = if self.spawned == Some(process) { 2 * self.patience } else { self.patience };
        wait_for_response(self.supervised, process, patience, &self.streak).await?;

        self.supervised.finish_start(process).await;
        self.state.send_replace(State::Running(process));
        Ok(())
    }

    async fn keep_probing(&mut self, process: Identity) -> Trouble {
        let running_since = Instant::now();
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Some(file) = self.supervised.lost_file() {
                return Trouble::LostFile(file);
            }
            if let Err(hang) = wait_for_response(self.supervised, process, self.patience, &self.streak).await
            {
                return Trouble::Hang(hang);
            }

            if running_since.elapsed() >= RECOVERY_TIME {
                self.streak.end();
                self.patience = 1;
            }
        }
    }

    /// A process that does not respond would not handle SIGTERM either.
    async fn kill_hung(&mut self, process: Identity, hang: Hang) -> FailureKind {
        self.patience = (2 * self.patience).min(MAX_PATIENCE);
        match kill(process).await {
            Ok(()) => {
                let Hang { seconds, probe_error } = hang;
                FailureKind::Hung { seconds, probe_error, log: self.supervised.log_file() }
            }
            Err(error) => FailureKind::Stuck(error),
        }
    }

    fn failure(&self, kind: FailureKind) -> Failure {
        Failure { name: self.supervised.name(), kind }
    }
}

async fn wait_for_exit(process: Identity) {
    while let Err(error) = process.exited().await {
        tracing::warn!(%error, pid = process.pid, "failed to watch a process; retrying");
        sleep(EXIT_POLL_INTERVAL).await;
    }
}
