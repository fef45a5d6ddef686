//! Runs the checks at the start and from time to time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join;
use kubelet::config::self_test_link::{PodSettings, Verdict};
use offload::PathExt;
use pod_rules::node_problems::{self, PACKET_RULES_PROBLEM, PODS_CANNOT_START};
use preflight::{Runtime, Status};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use transport::retry::Backoff;

use crate::node::TestedNode;
use crate::report::{Check, Obstacle, Outcome, Report};
use crate::{containers, sandboxes, traffic};

/// The time between tests that pass.
const INTERVAL: Duration = Duration::from_hours(1);
/// The time between tests that fail or are incomplete.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(5_000, 120_000);
/// How often the findings, and the report's file, are looked at.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a target may be silent, and how long in the second run that confirms a failure.
const FIRST_LIMIT: Duration = Duration::from_secs(2);
const CONFIRMING_LIMIT: Duration = Duration::from_secs(15);
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
/// How long a slow machine's node waits for its container before it becomes Ready all the same.
const MAX_READY_DELAY: Duration = Duration::from_secs(10);
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(30);
/// At shutdown, a test has this long to remove its sandboxes. The next start removes what is left.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub struct TestState {
    /// Of this agent's last test.
    pub report: Option<Report>,
    pub is_testing: bool,
    /// Counts the tests that nothing on this node has postponed.
    pub results: u64,
}

/// What the runner and the monitor tell each other.
#[derive(Default)]
pub struct Progress {
    pub state: watch::Sender<TestState>,
    is_requested: AtomicBool,
}

impl Progress {
    /// Asks for a test that begins after this call.
    pub fn request_test(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    fn begin_test(&self) {
        self.is_requested.store(false, Ordering::Relaxed);
        self.state.send_modify(|state| state.is_testing = true);
    }

    fn end_test(&self, report: &Report) {
        self.state.send_modify(|state| {
            state.is_testing = false;
            state.results += u64::from(report.first_postponed().is_none());
            state.report = Some(report.clone());
        });
    }
}

/// Runs until shutdown.
pub async fn run(node: &TestedNode, progress: &Progress) {
    let grace_over = async {
        node.context.shutdown.cancelled().await;
        sleep(SHUTDOWN_GRACE).await;
    };
    tokio::select! {
        _ = join(keep_testing(node, progress), clean_up_if_disabled(node)) => {}
        () = grace_over => {}
    }
}

/// An earlier agent may have been killed during its test.
async fn clean_up_if_disabled(node: &TestedNode) {
    if node.is_enabled {
        return;
    }

    let Some(pods) = wait_for_kubelet(node).await else { return };
    if let Err(error) = sandboxes::remove_all(node, &pods).await {
        tracing::warn!(%error, "failed to remove the pods of an earlier self-test");
    }
}

async fn keep_testing(node: &TestedNode, progress: &Progress) {
    let shutdown = &node.context.shutdown;
    let mut backoff = RETRY_BACKOFF;
    let mut previous = None;

    loop {
        progress.begin_test();
        let mut report = run_checks(node, FIRST_LIMIT).await;
        if report.has_failures() && shutdown.run_until_cancelled(sleep(CONFIRMATION_DELAY)).await.is_some() {
            report = run_checks(node, CONFIRMING_LIMIT).await;
        }
        if shutdown.is_cancelled() {
            return;
        }

        update_verdict(node, &report).await;
        progress.end_test(&report);
        let mut is_saved = true;
        if previous.as_ref() != Some(&report) || !has_report_file(node) {
            log_report(&report);
            if let Err(error) = report.write(&node.setup.data_dir) {
                tracing::warn!(%error, "failed to save the self-test's report");
                is_saved = false;
            }
        }

        let delay = if report.has_failures() || !report.is_complete() {
            backoff.next_delay()
        } else {
            backoff.reset();
            INTERVAL
        };

        // Removing the report asks for another test.
        let deadline = Instant::now() + delay;
        let is_due = || {
            Instant::now() >= deadline
                || (is_saved && !has_report_file(node))
                || progress.is_requested.load(Ordering::Relaxed)
                || is_kubelet_waiting(node)
        };
        if shutdown.run_until_cancelled(wait_until(node, &report, is_due)).await.is_none() {
            return;
        }
        previous = Some(report);
    }
}

async fn run_checks(node: &TestedNode, limit: Duration) -> Report {
    let skipped = |what: &str| Check::new(PODS_CANNOT_START, Outcome::Skipped, what);
    if !node.is_enabled {
        return Report::new(vec![skipped("anything, because of --disable-self-test")]);
    }

    // An external runtime's sandbox image may need a registry, and its processes may not be visible here.
    let mut checks = if matches!(node.settings.runtime, Runtime::External(_)) {
        stop_delaying_ready(node);
        vec![skipped("containers and the pod network, since the runtime is not Skiff's")]
    } else {
        match wait_for_kubelet(node).await {
            Some(pods) => try_pods(node, &pods, limit).await,
            None => vec![explain_unready_runtime(node)],
        }
    };

    checks.extend(try_packet_rules(node).await);
    Report::new(checks)
}

async fn wait_for_kubelet(node: &TestedNode) -> Option<PodSettings> {
    let mut settings = node.kubelet.pod_settings.subscribe();
    let waiting = timeout(RUNTIME_TIMEOUT, settings.wait_for(Option::is_some));
    match node.context.shutdown.run_until_cancelled(waiting).await {
        Some(Ok(Ok(known))) => known.clone(),
        _ => None,
    }
}

/// Without a known cause, the runtime may only be slow to start, or to import archives.
fn explain_unready_runtime(node: &TestedNode) -> Check {
    let causes = preflight::container_problems(&node.setup);
    if causes.iter().any(|cause| cause.status == Status::Failure) {
        return Check::failed(PODS_CANNOT_START, "the container runtime is not ready", &causes, "");
    }

    let mut check =
        Check::new(PODS_CANNOT_START, Outcome::Postponed, "containers: the runtime is not ready yet");
    check.remedies = causes.iter().map(ToString::to_string).collect();
    check
}

async fn try_pods(node: &TestedNode, pods: &PodSettings, limit: Duration) -> Vec<Check> {
    let mut running = std::pin::pin!(containers::check(node, pods));
    let container = match timeout(MAX_READY_DELAY, &mut running).await {
        Ok(check) => check,
        Err(_) => {
            stop_delaying_ready(node);
            running.await
        }
    };
    let cannot_start = container.condition == PODS_CANNOT_START && container.outcome == Outcome::Failed;

    // The image is removed before the node is Ready, so that the node's status does not list it.
    let image_removal = containers::remove_image(node).await;
    let mut checks = vec![container];
    if !cannot_start {
        stop_delaying_ready(node);
        checks.extend(traffic::check(node, pods, limit).await);
    }

    let sandbox_removal = sandboxes::remove_all(node, pods).await;
    if let Err(error) = sandbox_removal.and(image_removal) {
        checks.push(Check::postponed(
            PODS_CANNOT_START,
            Obstacle::OnlyForTest,
            &format!("removing a pod: {error:#}"),
        ));
    }
    checks
}

async fn try_packet_rules(node: &TestedNode) -> Vec<Check> {
    let mut checks = Vec::new();
    for finding in preflight::try_packet_rules(&node.settings).await {
        let outcome = match finding.status {
            Status::Passed => Outcome::Passed,
            Status::Unknown => Outcome::Skipped,
            Status::Warning | Status::Failure => Outcome::Failed,
        };
        let mut check = Check::new(PACKET_RULES_PROBLEM, outcome, &finding.message);
        check.remedies.extend(finding.remedy);
        checks.push(check);
    }
    checks
}

/// Whether the runtime has come up after the last test, so that only the test keeps the node from being Ready.
fn is_kubelet_waiting(node: &TestedNode) -> bool {
    *node.kubelet.verdict.borrow() == Verdict::Pending && node.kubelet.pod_settings.borrow().is_some()
}

fn stop_delaying_ready(node: &TestedNode) {
    if *node.kubelet.verdict.borrow() == Verdict::Pending {
        node.kubelet.verdict.send_replace(Verdict::MayBeReady);
    }
}

/// The pods of a node that is not Ready lose their endpoints and are evicted. So one with running pods only gets a taint.
async fn update_verdict(node: &TestedNode, report: &Report) {
    // While the runtime is not up, nothing was tried.
    let is_untried = node.kubelet.pod_settings.borrow().is_none() || report.is_postponed(PODS_CANNOT_START);
    if node.is_enabled && is_untried && *node.kubelet.verdict.borrow() == Verdict::Pending {
        return;
    }

    let verdict = match report.problem(PODS_CANNOT_START) {
        Some(_) if !node.has_running_pods().await => Verdict::NotReady(format!(
            "the node's self-test has failed; see the condition {PODS_CANNOT_START}"
        )),
        _ => Verdict::MayBeReady,
    };
    node.kubelet.verdict.send_replace(verdict);
}

fn has_report_file(node: &TestedNode) -> bool {
    Report::path(&node.setup.data_dir).is_present()
}

fn log_report(report: &Report) {
    for check in report.checks.iter().filter(|check| check.outcome != Outcome::Failed) {
        tracing::info!(outcome = ?check.outcome, check = check.message, "self-test");
    }
    for condition in node_problems::ALL {
        if let Some(problem) = report.problem(condition) {
            tracing::error!(condition, problem, "the self-test has failed");
        }
    }
}

/// Returns when the next test is due.
async fn wait_until(node: &TestedNode, report: &Report, is_due: impl Fn() -> bool) {
    loop {
        sleep(POLL_INTERVAL).await;
        if is_due() {
            return;
        }

        // The kubelet still starts the pods that the node has, and one may have succeeded.
        if *node.kubelet.verdict.borrow() != Verdict::MayBeReady {
            update_verdict(node, report).await;
        }
    }
}
