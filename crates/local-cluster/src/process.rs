//! Runs commands on nodes, and waits for killed processes.

use std::time::Duration;

use anyhow::{Context, Result};
use host::process::{Identity, LinuxRunner, Runner};

/// A killed process is gone within this time.
const KILLED: Duration = Duration::from_secs(20);

/// Runs a command to its end.
pub async fn run_command(command: host::process::Command) -> Result<()> {
    LinuxRunner.run(&command.limit(Duration::from_secs(60))).await?;
    Ok(())
}

/// Starts a program on a node that goes on by itself; what it says goes to a file there.
pub async fn run_daemon(first: Identity, log: &str, words: Vec<String>) -> Result<()> {
    let line = format!("exec setsid --fork \"$0\" \"$@\" >>{log} 2>&1 </dev/null");
    let shell = ["sh", "-c", &line].map(str::to_owned);
    run_command(host::machines::inside(first, shell.into_iter().chain(words))).await
}

/// Waits for the end of a process that was killed, and with it of all that it held.
pub async fn gone(process: Identity, what: &str) -> Result<()> {
    let ended = tokio::time::timeout(KILLED, process.exited()).await;
    ended.with_context(|| format!("{what} does not end"))?.with_context(|| format!("cannot wait for {what}"))
}
