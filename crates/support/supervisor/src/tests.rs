//! Supervises real processes on virtual time.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use async_trait::async_trait;
use host::process::{Daemon, Identity};
use offload::fs::File;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::*;

/// A shell script, which is recognised by its standard input. It responds while a file with its PID exists.
struct Script {
    directory: TempDir,
    text: &'static str,
    setting: &'static str,
}

const IDLE: &str = "exec sleep 600";
const BUSY: &str = "while :; do :; done";

impl Script {
    fn new(text: &'static str) -> Self {
        Self { directory: tempfile::tempdir().expect("a directory"), text, setting: "old" }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn running(&self) -> Option<Identity> {
        let find = |argument| find_by_stdin(&self.path("stdin"), argument).expect("the processes");
        find("600").or_else(|| find("-c"))
    }

    fn hang(&self, process: Identity) {
        std::fs::remove_file(self.path(&process.pid.to_string())).expect("it has responded");
    }

    async fn start(&self) -> Identity {
        self.spawn().await.expect("it starts")
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        while let Some(process) = self.running() {
            process.kill().expect("it is ours");
        }
    }
}

#[async_trait]
impl Supervised for Script {
    fn name(&self) -> &'static str {
        "the script"
    }

    fn log_file(&self) -> PathBuf {
        self.path("log")
    }

    async fn find(&self) -> Result<Option<Identity>> {
        Ok(self.running())
    }

    async fn is_current(&self, process: Identity) -> Result<bool> {
        ensure!(self.setting != "invalid", "the setting is invalid");
        Ok(Environment::of(process)?.get("SETTING").is_some_and(|value| value == self.setting))
    }

    async fn retire(&self, process: Identity) -> Result<()> {
        process.kill()?;
        Ok(process.exited().await?)
    }

    async fn spawn(&self) -> Result<Identity> {
        ensure!(!self.path("broken").exists(), "it is broken");
        let daemon = Daemon::new("/bin/sh", self.log_file()).args(["-c", self.text]);
        let process = daemon.env("SETTING", self.setting).stdin(File::create(self.path("stdin"))?).spawn()?;
        std::fs::write(self.path(&process.pid.to_string()), "")?;

        // Loading a program takes real time, in which virtual minutes would pass.
        while self.text == IDLE && (process.arguments() != ["sleep", "600"] || process.has_busy_thread()) {
            std::thread::yield_now();
        }
        Ok(process)
    }

    async fn probe(&self, process: Identity) -> Result<()> {
        ensure!(self.path(&process.pid.to_string()).exists(), "it is silent");
        Ok(())
    }

    fn check_restart(&self) -> Result<()> {
        ensure!(!self.path("removed").exists(), "it was removed");
        Ok(())
    }
}

async fn ensure_running(script: &Script) -> Identity {
    Supervisor::new(script, &Reports::default()).ensure_running().await.expect("it runs")
}

/// The virtual seconds after which a silent script is sent SIGKILL, and what was reported until then.
async fn time_to_kill(script: &Script) -> (u64, FailingProcesses) {
    let process = script.start().await;
    script.hang(process);

    let reports = Reports::default();
    let streak = reports::Streak::new("the script", &reports);
    let start = Instant::now();
    assert!(watchdog::wait_for_response(script, process, 1, &streak).await.is_err());
    (start.elapsed().as_secs(), reports.subscribe().borrow().clone())
}

#[tokio::test]
async fn a_current_process_is_adopted_and_an_outdated_one_replaced() {
    let mut script = Script::new(IDLE);
    let first = script.start().await;
    assert_eq!(ensure_running(&script).await, first);

    script.setting = "invalid";
    assert_eq!(ensure_running(&script).await, first, "nothing could take its place");

    script.setting = "new";
    assert_ne!(ensure_running(&script).await, first);
    assert!(!first.is_alive());
}

#[tokio::test]
async fn a_process_is_found_after_its_file_was_replaced() {
    let script = Script::new(IDLE);
    let process = script.start().await;
    assert_eq!(Script::new(IDLE).running(), None, "that has another directory");

    std::fs::remove_file(script.path("stdin")).expect("removed");
    assert_eq!(script.running(), Some(process));
    std::fs::write(script.path("stdin"), "").expect("replaced");
    assert_eq!(script.running(), Some(process));
}

#[tokio::test(start_paused = true)]
async fn a_busy_process_gets_more_time_than_an_idle_one_and_is_reported() {
    let (seconds, reported) = time_to_kill(&Script::new(BUSY)).await;
    assert_eq!(seconds, 240);
    assert!(reported["the script"].starts_with("the script does not respond (it is silent)"), "{reported:?}");

    let (seconds, _) = time_to_kill(&Script::new(IDLE)).await;
    assert!((30..240).contains(&seconds), "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn a_frozen_process_is_called_so() {
    let script = Script::new(IDLE);
    let process = script.start().await;
    script.hang(process);

    let mounts = host::mount::table().expect("the mounts");
    let root = &mounts.iter().find(|mount| mount.kind == "cgroup2").expect("cgroup v2 is mounted").at;
    let cgroup = root.join(format!("skiff-test-frozen-{}", process.pid));
    std::fs::create_dir(&cgroup).expect("this test needs root");
    std::fs::write(cgroup.join("cgroup.procs"), process.pid.to_string()).expect("moved");
    std::fs::write(cgroup.join("cgroup.freeze"), "1").expect("frozen");

    let streak = reports::Streak::new("the script", &Reports::default());
    let hang = watchdog::wait_for_response(&script, process, 1, &streak).await.err();
    std::fs::write(root.join("cgroup.procs"), process.pid.to_string()).expect("moved out");
    std::fs::remove_dir(&cgroup).expect("removed");

    let expected = format!(
        "it is silent; process {} is frozen with the cgroup {}; thaw that",
        process.pid,
        cgroup.display()
    );
    assert_eq!(hang.map(|hang| hang.probe_error), Some(expected));
}

#[tokio::test(start_paused = true)]
async fn an_adopted_process_that_hangs_is_killed() {
    let script = Script::new(IDLE);
    let hung = script.start().await;
    script.hang(hung);

    let mut supervisor = Supervisor::new(&script, &Reports::default());
    assert_eq!(supervisor.adopt_or_start().await.expect("it is found"), hung);
    let failure = supervisor.wait_for_failure(hung).await;
    // On virtual time, the wait for its exit may be over before it has had the CPU to exit.
    assert!(matches!(failure.kind, FailureKind::Hung { .. } | FailureKind::Stuck(_)), "{failure}");
    hung.exited().await.expect("it was killed");
}

#[tokio::test]
async fn an_exit_is_explained_by_the_log() {
    let script = Script::new("echo 'no such \u{1b}device'; echo '  at main'; exit 1");
    let mut supervisor = Supervisor::new(&script, &Reports::default());
    let process = supervisor.adopt_or_start().await.expect("it starts");

    let message = supervisor.wait_for_failure(process).await.to_string();
    assert_eq!(
        message,
        format!("the script exited; see {}, which ends with: no such device", script.log_file().display())
    );
}

#[tokio::test(start_paused = true)]
async fn repeated_failures_are_reported_until_the_process_has_recovered() {
    let script = Script::new(IDLE);
    std::fs::write(script.path("broken"), "").expect("a file");
    let reports = Reports::default();
    let mut failing = reports.subscribe();
    let start = Instant::now();

    let observe = async {
        failing.wait_for(|failing| !failing.is_empty()).await.expect("a report");
        assert!(start.elapsed() >= Duration::from_secs(20));
        assert_eq!(failing.borrow()["the script"], "the script cannot be started: it is broken");

        std::fs::remove_file(script.path("broken")).expect("mended");
        failing.wait_for(FailingProcesses::is_empty).await.expect("its end");

        std::fs::write(script.path("removed"), "").expect("a file");
        script.running().expect("it runs").kill().expect("it is ours");
    };
    let (error, ()) = tokio::join!(Supervisor::new(&script, &reports).keep_running(), observe);
    assert_eq!(error.to_string(), "it was removed");
}

#[tokio::test(start_paused = true)]
async fn a_component_is_restarted_and_its_tasks_are_cancelled() {
    let reports = Reports::default();
    let mut failing = reports.subscribe();
    let shutdown = CancellationToken::new();
    let runs = AtomicU32::new(0);
    let tokens = std::sync::Mutex::new(Vec::<CancellationToken>::new());

    let run = |token: CancellationToken| {
        let mut earlier = tokens.lock().expect("the lock");
        assert!(earlier.iter().all(CancellationToken::is_cancelled));
        earlier.push(token.clone());

        let is_broken = runs.fetch_add(1, Ordering::Relaxed) < 12;
        async move {
            if is_broken {
                return Err(anyhow!("the port is taken").context("cannot listen"));
            }
            token.cancelled().await;
            Ok(())
        }
    };
    let observe = async {
        failing.wait_for(|failing| !failing.is_empty()).await.expect("a report");
        assert_eq!(failing.borrow()["the proxy"], "the proxy has failed: cannot listen: the port is taken");
        failing.wait_for(FailingProcesses::is_empty).await.expect("its end");

        sleep(Duration::from_secs(600)).await;
        shutdown.cancel();
    };

    let (outcome, ()) = tokio::join!(keep_component_running("the proxy", &reports, &shutdown, run), observe);
    outcome.expect("it has shut down");
    assert_eq!(runs.into_inner(), 13);
}
