//! The last step of `skiff install` and `skiff upgrade`: it waits for the node's self-test, and prints the result.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use host::process::{Command, LinuxRunner, Runner};
use self_test::report::Report;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_mins(3);

/// Fails if the self-test does. `program` and `arguments` are the service's.
pub async fn report(data_dir: &Path, program: &Path, arguments: &[String]) -> Result<()> {
    println!("testing the node");
    // An agent outlives the restart of its server.
    discard_report(data_dir)?;

    let is_final = |report: &Report| report.has_failures() || report.is_complete();
    if let Ok(report) = wait_for_report(data_dir, TIMEOUT, is_final).await {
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

/// Whether the node has a report, and it shows nothing that keeps pods from starting.
pub fn can_start_pods(data_dir: &Path) -> bool {
    Report::read(data_dir)
        .is_ok_and(|report| report.has_tried_to_start_pods() && report.why_pods_cannot_start().is_none())
}

/// Fails if the node could start pods before its upgrade, and no longer can. Other failures are only printed: they may come from
/// other machines, or be older than the upgrade.
pub async fn report_after_upgrade(data_dir: &Path, could_start_pods: bool, timeout: Duration) -> Result<()> {
    // A test that was postponed before the upgrade may stay so.
    let is_final = |report: &Report| !could_start_pods || report.has_tried_to_start_pods();
    let report = match wait_for_report(data_dir, timeout, is_final).await {
        Ok(report) => report,
        Err(error) => {
            eprintln!("warning: the node's self-test has no result after {timeout:?}: {error:#}");
            return Ok(());
        }
    };

    if report.has_failures() || !report.is_complete() {
        eprint!("warning: the node's self-test has not passed\n{report}");
    }
    if could_start_pods && let Some(reason) = report.why_pods_cannot_start() {
        bail!("the node can no longer start pods: {}", escape(reason.trim_end()));
    }
    Ok(())
}

/// Without its report, an agent runs the test again.
pub fn discard_report(data_dir: &Path) -> Result<()> {
    let path = Report::path(data_dir);
    host::files::remove::remove_tree(&path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Returns the first final report, or the latest one at the timeout.
async fn wait_for_report(
    data_dir: &Path,
    timeout: Duration,
    is_final: impl Fn(&Report) -> bool,
) -> Result<Report> {
    let deadline = Instant::now() + timeout;
    loop {
        let report = Report::read(data_dir);
        if report.as_ref().is_ok_and(&is_final) || Instant::now() >= deadline {
            return report;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
