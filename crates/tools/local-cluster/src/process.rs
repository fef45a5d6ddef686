//! Runs commands on nodes, and waits for killed processes.

use std::time::Duration;

use anyhow::{Context, Result};
use host::process::{Identity, LinuxRunner, Runner};

const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a daemon on a node, with its output in the file `log` there.
pub async fn run_daemon(init: Identity, log: &str, arguments: Vec<String>) -> Result<()> {
    let line = format!("exec setsid --fork \"$0\" \"$@\" >>{log} 2>&1 </dev/null");
    let shell = ["sh", "-c", &line].map(str::to_owned);
    // A node has its own /run and /tmp, so the directories of the user's session do not exist there.
    let unset =
        host::process::session_variables().chain(["TMPDIR".to_owned()]).map(|name| format!("--unset={name}"));
    let environment = std::iter::once("env".to_owned()).chain(unset);
    let command = host::machines::command_inside(init, environment.chain(shell).chain(arguments));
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
