//! Finds, starts and ends the processes of a cluster.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use host::process::{Identity, LinuxRunner, Runner};
use rustix::process::{WaitOptions, geteuid, waitpid};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::layout::Layout;
use crate::owner::delegation::{self, DAEMON_GROUP, MOUNT_POINT};
use crate::progress;

const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs async code on this thread. No other thread is left afterwards, so the process can still change its user namespace.
pub fn block_on(work: impl Future<Output = Result<()>>) -> Result<()> {
    new_runtime()?.block_on(futures::FutureExt::boxed_local(work))
}

pub fn new_runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

/// Catches SIGINT and SIGTERM, so that a command can undo its work.
pub struct Interruption {
    interrupt: Signal,
    terminate: Signal,
}

impl Interruption {
    pub fn listen() -> Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    pub async fn guard(&mut self, work: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::select! {
            outcome = work => outcome,
            _ = self.interrupt.recv() => bail!("interrupted"),
            _ = self.terminate.recv() => bail!("interrupted"),
        }
    }
}

/// Runs `work` in a copy of this process with another standard output. Returns whether it succeeded; its errors are printed.
pub fn run_in_child(stdout: &File, work: impl FnOnce() -> Result<()>) -> Result<bool> {
    let child = host::containers::setup::fork(|| {
        let outcome = nix::unistd::dup2_stdout(stdout).map_err(Into::into).and_then(|()| work());
        if let Err(error) = &outcome {
            progress::note(&format!("{error:#}"));
        }
        i32::from(outcome.is_err())
    })?;

    let (_, status) = waitpid(Some(child), WaitOptions::empty())?.context("the child process is gone")?;
    if let Some(signal) = status.terminating_signal() {
        bail!("a child process was killed by signal {signal}");
    }
    Ok(status.exit_status() == Some(0))
}

/// This user's processes whose arguments satisfy `matches`. Any other user could give a process the same arguments.
pub fn find_own(matches: impl Fn(&[String]) -> bool) -> Result<Vec<Identity>> {
    let mut found = host::process::machines::find_processes(matches).context("cannot read /proc")?;
    found.retain(|process| {
        std::fs::metadata(format!("/proc/{}", process.pid))
            .is_ok_and(|entry| entry.uid() == geteuid().as_raw())
    });
    Ok(found)
}

/// The switch, the nodes' init processes and their parents. All other processes of nodes terminate with these.
pub fn find_of_cluster(layout: &Layout) -> Result<Vec<Identity>> {
    let directory = layout.directory.to_string_lossy();
    let is_of_cluster = |command: &[String]| {
        command[0] == "cluster"
            && matches!(command[1].as_str(), "run-node" | "run-switch")
            && command[2] == directory
    };
    find_own(|words| words.windows(3).any(is_of_cluster))
}

pub async fn kill_all(processes: &[Identity]) -> Result<()> {
    for process in processes {
        process.kill().context("cannot kill a process of the cluster")?;
    }
    for process in processes {
        wait_for_exit(*process, "a process of the cluster").await?;
    }
    Ok(())
}

/// The last error in the output of a Skiff process, without its time and level.
pub fn failure_message(output: &str) -> String {
    let mut errors = output.lines().filter_map(|line| {
        line.strip_prefix("error: ").or_else(|| line.split_once(" ERROR skiff: ").map(|(_, message)| message))
    });
    errors.next_back().or(output.trim().lines().next_back()).unwrap_or("it gave no reason").to_owned()
}

/// Starts a daemon on a node, with its output in the file `log` there.
pub async fn run_daemon(
    init: Identity,
    log: &str,
    arguments: Vec<String>,
    variables: Vec<(String, String)>,
) -> Result<()> {
    let start = if delegation::is_isolated(init)? {
        format!("echo 0 >{MOUNT_POINT}/{DAEMON_GROUP}/cgroup.procs && exec nsenter --target=1 --cgroup")
    } else {
        "exec".to_owned()
    };
    let line = format!("umask 022; {start} setsid --fork \"$0\" \"$@\" >>{log} 2>&1 </dev/null");
    let shell = ["sh", "-c", &line].map(str::to_owned);

    // A node has its own /run and /tmp, so the directories of the user's session do not exist there.
    let unset =
        host::process::session_variables().chain(["TMPDIR".to_owned()]).map(|name| format!("--unset={name}"));
    let environment = std::iter::once("env".to_owned()).chain(unset);

    let mut command =
        host::process::machines::command_inside(init, environment.chain(shell).chain(arguments));
    // Not as arguments, where other users could read a proxy's password.
    command.env.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
    LinuxRunner.run(&command.timeout(Duration::from_secs(60))).await?;
    Ok(())
}

/// Whether the network namespace of a process has this link.
pub fn has_link(process: Identity, name: &str) -> Result<bool> {
    let links = host::network::link_stats(Some(process.pid.try_into()?));
    Ok(links.context("cannot list the links of a node or the switch")?.iter().any(|link| link.link == name))
}

pub async fn wait_for_exit(process: Identity, what: &str) -> Result<()> {
    let ended = tokio::time::timeout(KILL_TIMEOUT, process.exited()).await;
    ended
        .with_context(|| format!("{what} did not exit after SIGKILL"))?
        .with_context(|| format!("cannot wait for {what}"))
}
