//! Keeps the Node's conditions current: those of the last test, and those that show between tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use host::cgroup::Freezer;
use kubelet::config::self_test_link::PodSettings;
use kubelet::pod_evidence::Blame;
use preflight::Runtime;
use small_code::SpawnBoxed;
use tokio::time::{Instant, timeout};
use transport::retry::Backoff;

use crate::directories::DirectoryProber;
use crate::findings::{Debouncer, Finding};
use crate::host_changes::HostChanges;
use crate::node::TestedNode;
use crate::postponement::Postponement;
use crate::real_pods::{self, Circumstances, LastShortage};
use crate::report::Report;
use crate::runner::{POLL_INTERVAL, Progress};
use crate::{components, conditions, frozen_pods, running_pods, shortages};

/// A single failed write is usually repeated with success.
const POLLS_FOR_WRITES: u32 = 2;
/// Longer than two attempts at a repair.
const POLLS_FOR_REPAIRS: u32 = 6;
/// The time between tests that symptoms ask for, so that broken pods or a busy firewall do not keep the node testing.
const SYMPTOM_BACKOFF: Backoff = Backoff::from_millis(30_000, 300_000);
/// After this time without symptoms, that backoff starts again.
const QUIET_TIME: Duration = Duration::from_mins(10);
/// Conditions are compared with the Node this often while there are any: it may have been registered anew.
const REPUBLISH_INTERVAL: Duration = Duration::from_mins(1);

pub async fn run(node: Arc<TestedNode>, progress: Arc<Progress>) {
    let mut sources = Sources::new(&node);
    let mut symptoms = Symptoms::new();
    let mut publisher = Publisher::default();
    let mut states = progress.state.subscribe();
    let mut findings = Vec::new();
    let mut next_poll = Instant::now();

    loop {
        if Instant::now() >= next_poll {
            let found = sources.poll(&node, &progress).await;
            let has_changed = log_changes(&findings, &found);
            let has_symptoms =
                symptoms.ask_for_test(sources.count_symptoms(&node, &progress), Instant::now());
            if has_changed || has_symptoms || sources.postponement.needs_last_chance() {
                progress.request_test();
            }
            findings = found;
            next_poll = Instant::now() + POLL_INTERVAL;
        }

        let report = states.borrow_and_update().report.clone();
        publisher.publish(&node, report, &findings).await;

        tokio::select! {
            () = tokio::time::sleep_until(next_poll) => {}
            _ = states.changed() => {}
        }
    }
}

/// Returns whether a kind of finding has come or gone.
fn log_changes(before: &[Finding], after: &[Finding]) -> bool {
    let is_in = |all: &[Finding], one: &Finding| {
        all.iter().any(|other| (other.condition, other.reason) == (one.condition, one.reason))
    };

    let mut has_changed = false;
    for finding in after.iter().filter(|finding| !is_in(before, finding)) {
        tracing::error!(condition = finding.condition, problem = finding.message, "the node has a problem");
        has_changed = true;
    }
    for finding in before.iter().filter(|finding| !is_in(after, finding)) {
        tracing::info!(
            condition = finding.condition,
            reason = finding.reason,
            "a problem of the node is over"
        );
        has_changed = true;
    }
    has_changed
}

struct Sources {
    directories: DirectoryProber,
    writes: Debouncer,
    repairs: Debouncer,
    postponement: Postponement,
    last_shortage: LastShortage,
    /// `None` if no test would try the pod network.
    host_changes: Option<HostChanges>,
    /// Counts those changes, and the times that running pods have lost their network.
    network_symptoms: Arc<AtomicU64>,
    /// `None` if the kernel has none.
    freezer: Option<Freezer>,
    had_report: bool,
}

impl Sources {
    fn new(node: &Arc<TestedNode>) -> Self {
        let network_symptoms = Arc::<AtomicU64>::default();
        let mut host_changes = None;
        if node.is_enabled && node.pod_mtu.is_some() {
            // An external runtime's processes may not be visible here.
            if !matches!(node.settings.runtime, Runtime::External(_)) {
                let watch = running_pods::watch(node.clone(), network_symptoms.clone());
                node.context
                    .tasks
                    .spawn_boxed(node.context.shutdown.clone().run_until_cancelled_owned(watch));
            }
            match HostChanges::start(node) {
                Ok(changes) => host_changes = Some(changes),
                Err(error) => {
                    tracing::warn!(%error, "changes of the host's firewall will not repeat the self-test")
                }
            }
        }

        let freezer = Freezer::detect()
            .inspect_err(|error| tracing::debug!(%error, "frozen cgroups are not looked for"));
        Self {
            host_changes,
            network_symptoms,
            freezer: freezer.ok(),
            had_report: false,
            directories: DirectoryProber::default(),
            writes: Debouncer::new(POLLS_FOR_WRITES),
            repairs: Debouncer::new(POLLS_FOR_REPAIRS),
            postponement: Postponement::default(),
            last_shortage: LastShortage::default(),
        }
    }

    fn count_symptoms(&mut self, node: &TestedNode, progress: &Progress) -> u64 {
        // At its start, the agent itself adds rules to the firewall. They may be read only after the first test has ended.
        let has_changed = self.host_changes.as_mut().is_some_and(HostChanges::take);
        if has_changed && self.had_report {
            self.network_symptoms.fetch_add(1, Ordering::Relaxed);
        }
        self.had_report = progress.state.borrow().report.is_some();
        self.network_symptoms.load(Ordering::Relaxed) + node.kubelet.evidence.symptoms()
    }

    async fn poll(&mut self, node: &TestedNode, progress: &Progress) -> Vec<Finding> {
        let pods = node.kubelet.pod_settings.borrow().clone();
        let mut failed_writes = components::failed_writes(node);
        if let Some(pods) = &pods {
            let witness = Report::path(&node.setup.data_dir);
            failed_writes.extend(self.directories.poll(&pods.written_dirs, &witness).await);
        }

        let mut unrepaired = components::failed_repairs(node);
        if let (Some(freezer), Some(pods)) = (&self.freezer, &pods) {
            unrepaired.extend(frozen_pods::find(freezer, pods));
        }

        let mut findings = self.writes.lasting(failed_writes);
        findings.extend(self.repairs.lasting(unrepaired));
        findings.extend(components::failing_processes(node));
        if let Some(pods) = &pods {
            findings.extend(evaluate_real_pods(node, pods, &mut self.last_shortage).await);
        }

        let started_pods = node.kubelet.evidence.started_pods();
        findings.extend(self.postponement.poll(&progress.state.borrow(), started_pods));
        findings
    }
}

async fn evaluate_real_pods(
    node: &TestedNode,
    pods: &PodSettings,
    last_shortage: &mut LastShortage,
) -> Vec<Finding> {
    let mut failures = node.kubelet.evidence.failures();
    if failures.iter().all(|failure| failure.blame == Blame::Unknown) {
        return Vec::new();
    }

    // A runtime that does not respond has more problems than a full CIDR.
    let is_cidr_full = timeout(POLL_INTERVAL, shortages::is_cidr_full(node, pods)).await;
    let circumstances = Circumstances {
        has_other_network: !pods.has_only_own_network(),
        is_cidr_full: matches!(is_cidr_full, Ok(Ok(true))),
        has_shortage: shortages::lacks_pids_or_memory(node, pods).await,
    };
    last_shortage.remove_outdated(&mut failures, circumstances, Instant::now());
    real_pods::evaluate(&failures, circumstances)
}

/// Limits the tests that symptoms ask for.
struct Symptoms {
    tested: u64,
    backoff: Backoff,
    not_before: Option<Instant>,
}

impl Symptoms {
    fn new() -> Self {
        Self { tested: 0, backoff: SYMPTOM_BACKOFF, not_before: None }
    }

    /// `count` is the number of symptoms so far.
    fn ask_for_test(&mut self, count: u64, now: Instant) -> bool {
        if count == self.tested || self.not_before.is_some_and(|time| now < time) {
            return false;
        }

        if self.not_before.is_some_and(|time| now > time + QUIET_TIME) {
            self.backoff.reset();
        }
        self.tested = count;
        self.not_before = Some(now + self.backoff.next_delay());
        true
    }
}

#[derive(Default)]
struct Publisher {
    published: Option<(Option<Report>, Vec<Finding>)>,
    repeat_at: Option<Instant>,
    has_warned: bool,
}

impl Publisher {
    async fn publish(&mut self, node: &TestedNode, report: Option<Report>, findings: &[Finding]) {
        let has_problems = !findings.is_empty() || report.as_ref().is_some_and(Report::has_failures);
        let current = (report, findings.to_vec());
        let is_due = self.repeat_at.is_some_and(|time| time <= Instant::now());
        if self.published.as_ref() == Some(&current) && !is_due {
            return;
        }

        match conditions::publish(node, current.0.as_ref(), findings).await {
            Ok(()) => {
                let repeat_at = has_problems.then(|| Instant::now() + REPUBLISH_INTERVAL);
                *self = Self { published: Some(current), repeat_at, has_warned: false };
            }
            Err(kube::Error::Api(status)) if status.code != 404 && !self.has_warned => {
                self.has_warned = true;
                tracing::warn!(
                    error = status.message,
                    "the API server refuses the self-test's conditions; retrying"
                );
            }
            // The kubelet reports an API server that is down, or a Node that is missing.
            Err(error) => tracing::debug!(%error, "failed to publish the self-test's conditions; retrying"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_fails_all_the_time_causes_few_tests() {
        let mut symptoms = Symptoms::new();
        let start = Instant::now();
        assert!(!symptoms.ask_for_test(0, start));

        let polls_of_an_hour = 1..=720;
        let tests = polls_of_an_hour
            .filter(|poll| symptoms.ask_for_test((*poll).into(), start + POLL_INTERVAL * *poll));
        assert!((12..=30).contains(&tests.count()));
    }
}
