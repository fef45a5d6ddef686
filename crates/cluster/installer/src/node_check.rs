//! The last step of `skiff install`: it waits for the node's self-test, and prints the result.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use host::process::{Command, LinuxRunner, Runner};
use self_test::report::Report;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_mins(3);

/// Fails if the self-test does. `program` and `arguments` are the service's.
pub async fn report(data_dir: &Path, program: &Path, arguments: &[String]) -> Result<()> {
    println!("testing the node");
    // An agent outlives the restart of its server. Without its report, it runs the test again.
    let earlier = Report::path(data_dir);
    host::remove::remove_tree(&earlier).with_context(|| format!("cannot remove {}", earlier.display()))?;

    let deadline = Instant::now() + TIMEOUT;
    let is_final = |report: Report| report.has_failures() || report.is_complete();
    while !Report::read(data_dir).is_ok_and(is_final) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    if let Ok(report) = Report::read(data_dir) {
        print!("{report}");
        ensure!(
            !report.has_failures(),
            "the node's self-test has failed; Skiff stays installed, and repeats it until it passes"
        );
        if report.is_complete() {
            return Ok(());
        }
    }

    // The machine may only be slow, or lack something without which the agent or its runtime does not start.
    eprintln!(
        "warning: the node's self-test has not finished within {TIMEOUT:?}; `skiff why` reports it if it fails"
    );
    let checked = LinuxRunner.output(&Command::new(program).args(["check-config"]).args(arguments)).await?;
    if !checked.success() {
        print!("{}", String::from_utf8_lossy(&checked.stdout));
        bail!("this machine fails `skiff check-config`; Skiff stays installed and keeps trying");
    }
    Ok(())
}
