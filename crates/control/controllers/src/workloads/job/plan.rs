//! Plans a Job that has not finished: its status, and the pods to create, release and delete. Pure.
//!
//! The status is written before anything that follows from it (see [`super::tally`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::{CollectBTree, StableSort};

use super::backoff::{FailureBackoff, end_of_backoff};
use super::conditions::{self, Outcome};
use super::indexes;
use super::pod::{self, Failures, NewPod};
use super::policy::{self, Verdict};
use super::tally::{self, Tally, saturating_count};
use crate::workloads::replica_set::BURST;

/// The writes of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Nothing below happens until it is written.
    pub status: JobStatus,
    /// Pods whose results the status has, and whose finalizer is removed.
    pub release: Vec<Arc<PartialPod>>,
    /// Pods that are too many: deleted without being counted.
    pub discard: Vec<Arc<PartialPod>>,
    /// Pods that run although the Job's outcome is decided.
    pub delete: Vec<Arc<PartialPod>>,
    pub create: Vec<NewPod>,
    /// When to requeue.
    pub requeue_at: Option<Timestamp>,
}

impl Plan {
    fn requeue_by(&mut self, time: Timestamp) {
        self.requeue_at = Some(self.requeue_at.map_or(time, |known| known.min(time)));
    }
}

struct Snapshot<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    /// Neither finished nor being deleted.
    active: Vec<Arc<PartialPod>>,
    /// Being deleted, and not finished.
    terminating: Vec<Arc<PartialPod>>,
    /// With the finalizer.
    tracked: Vec<Arc<PartialPod>>,
    tally: Tally,
    backoff_until: Option<Timestamp>,
    now: Timestamp,
}

/// Plans a Job with all its pods, and adds their new failures to `backoff`.
pub(crate) fn plan(
    job: &Job,
    spec: &JobSpec,
    pods: &[Arc<PartialPod>],
    backoff: &mut FailureBackoff,
    now: Timestamp,
) -> Plan {
    let unfinished = pods.iter().filter(|pod| !status::is_terminal(pod)).cloned();
    let (active, terminating) = unfinished.partition(status::is_active);
    let tracked: Vec<_> = pods.iter().filter(|pod| pod::is_tracked(pod)).cloned().collect();

    let tally = Tally::of(job, &tracked);
    backoff.observe(&tally.finished);
    Snapshot { job, spec, active, terminating, tracked, tally, backoff_until: backoff.ends_at(), now }.plan()
}

impl Snapshot<'_> {
    fn plan(mut self) -> Plan {
        let job = self.job;
        let reported = job.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        // An outcome that has been reported stands, whatever the remaining pods do.
        let outcome = Outcome::from_conditions(&reported).or_else(|| self.outcome());
        let last_failures = self.last_failures();

        let mut plan = Plan::default();
        if outcome.is_some() {
            plan.delete = self.active.iter().take(BURST).cloned().collect();
        } else if !self.is_deleting() {
            self.scale(&last_failures, &mut plan);
        }
        if outcome.is_none()
            && let Some(deadline) = self.deadline()
            && deadline > self.now
        {
            plan.requeue_by(deadline);
        }

        let releasable = if outcome.is_some() || self.is_deleting() {
            self.tracked.clone()
        } else {
            self.finished_pods_except(&last_failures)
        };
        // The pods that a failed Job stops are failures, however they exit. Those that a successful one stops are not.
        let job_has_failed = outcome.as_ref().is_some_and(|outcome| !outcome.success);
        plan.release =
            self.tally.record(job, releasable, &|pod| job_has_failed || tally::has_failed(job, pod));

        plan.status = self.status(reported, outcome);
        plan
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    fn is_deleting(&self) -> bool {
        self.job.metadata.deletion_timestamp.is_some()
    }

    fn limits_failures_per_index(&self) -> bool {
        self.spec.backoff_limit_per_index.is_some()
    }

    /// The Job's outcome. Where several apply at once, failures win, in this order.
    fn outcome(&self) -> Option<Outcome> {
        if let Some(message) = &self.tally.fail_job_message {
            return Some(Outcome::failure("PodFailurePolicy", message.as_str()));
        }
        if self.tally.failed.total > self.spec.backoff_limit.unwrap_or(6) || self.restarts_too_often() {
            let message = "Job has reached the specified backoff limit";
            return Some(Outcome::failure("BackoffLimitExceeded", message));
        }
        if self.deadline().is_some_and(|at| at <= self.now) {
            let message = "Job was active longer than specified deadline";
            return Some(Outcome::failure("DeadlineExceeded", message));
        }

        if let Some(completions) = tally::index_count(self.job)
            && let Some(outcome) = self.outcome_by_index(completions)
        {
            return Some(outcome);
        }

        let succeeded = self.tally.succeeded.total;
        let enough = self.spec.completions.map_or(succeeded > 0, |wanted| succeeded >= wanted);
        if !enough || !self.active.is_empty() {
            return None;
        }
        Some(Outcome::success("CompletionsReached", "Reached expected number of succeeded pods"))
    }

    fn outcome_by_index(&self, completions: i32) -> Option<Outcome> {
        let Tally { completed_indexes, failed_indexes, .. } = &self.tally;
        let failed = saturating_count(failed_indexes.len());
        if self.spec.max_failed_indexes.is_some_and(|most| failed > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(Outcome::failure("MaxFailedIndexesExceeded", message));
        }
        if failed > 0 && failed + saturating_count(completed_indexes.len()) >= completions {
            return Some(Outcome::failure("FailedIndexes", "Job has failed indexes"));
        }

        let rule = policy::matching_success_rule(self.job, completed_indexes, completions)?;
        Some(Outcome::success("SuccessPolicy", format!("Matched rules at index {rule}")))
    }

    /// Containers that are started again in their pod count as failures.
    fn restarts_too_often(&self) -> bool {
        let template = self.spec.template.spec.as_ref();
        if template.and_then(|spec| spec.restart_policy.as_deref()) != Some("OnFailure") {
            return false;
        }

        let unfinished = self.active.iter().chain(&self.terminating);
        let running = unfinished.filter(|pod| matches!(status::phase(pod), "Running" | "Pending"));
        let restarts = running.map(|pod| pod::restarts(pod)).fold(0, i32::saturating_add);
        // Unlike failed pods, restarts need only reach the limit (upstream's `pastBackoffLimitOnFailure`).
        restarts > 0 && restarts >= self.spec.backoff_limit.unwrap_or(6)
    }

    fn deadline(&self) -> Option<Timestamp> {
        // Time does not count against a suspended Job (upstream's `pastActiveDeadline`).
        if self.is_suspended() {
            return None;
        }

        let seconds = self.spec.active_deadline_seconds?;
        let started = self.job.status.as_ref()?.start_time.as_ref()?.0;
        Some(started.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX))
    }

    /// With `backoffLimitPerIndex`, the last failed pod of each index that waits for a new one. Only that pod has the
    /// index's failure count, so it stays tracked until its replacement has taken it over.
    fn last_failures(&self) -> BTreeMap<i32, Arc<PartialPod>> {
        if !self.limits_failures_per_index() {
            return BTreeMap::new();
        }

        let running: BTreeSet<i32> = self.active.iter().filter_map(|pod| pod::index(pod)).collect_btree();
        let mut failed: Vec<_> =
            self.tally.finished.iter().filter(|pod| tally::has_failed(self.job, pod)).collect();
        failed.stable_sort_by_key(|pod| (Failures::of(pod).all(), pod::finished_at(pod)));

        let by_index = failed.into_iter().filter_map(|pod| Some((pod::index(pod)?, pod.clone())));
        by_index
            .filter(|(index, _)| !running.contains(index) && !self.tally.is_index_finished(*index))
            .collect_btree()
    }

    fn finished_pods_except(&self, last_failures: &BTreeMap<i32, Arc<PartialPod>>) -> Vec<Arc<PartialPod>> {
        let is_finished = |pod: &PartialPod| status::is_terminal(pod) || tally::has_failed(self.job, pod);
        let is_last_failure = |pod: &Arc<PartialPod>| {
            let last = pod::index(pod).and_then(|index| last_failures.get(&index));
            last.is_some_and(|last| Arc::ptr_eq(last, pod))
        };
        self.tracked.iter().filter(|pod| is_finished(pod) && !is_last_failure(pod)).cloned().collect()
    }

    /// Deletes or creates pods to reach the desired parallelism, never both at once (upstream's `manageJob`).
    fn scale(&self, last_failures: &BTreeMap<i32, Arc<PartialPod>>, plan: &mut Plan) {
        let wanted = self.wanted_active();
        plan.discard = self.surplus_pods(wanted);
        if !plan.discard.is_empty() {
            return;
        }

        let awaited =
            if tally::replaces_only_failed_pods(self.job) { self.terminating.as_slice() } else { &[] };
        let missing = wanted.saturating_sub(self.active.len() + awaited.len()).min(BURST);

        // With `backoffLimitPerIndex`, each index has its own backoff instead.
        if !self.limits_failures_per_index()
            && let Some(until) = self.backoff_until
            && until > self.now
        {
            return plan.requeue_by(until);
        }

        let Some(completions) = tally::index_count(self.job) else {
            plan.create = vec![NewPod::default(); missing];
            return;
        };

        let taken: BTreeSet<i32> =
            self.active.iter().chain(awaited).filter_map(|pod| pod::index(pod)).collect_btree();
        let pending = self.tally.unfinished_indexes(completions).filter(|index| !taken.contains(index));
        // An index in backoff keeps its place, so higher ones do not overtake it.
        for index in pending.take(missing) {
            let last_failure = last_failures.get(&index);
            if let Some(last) = last_failure {
                let until =
                    end_of_backoff(pod::finished_at(last), Failures::of(last).all().saturating_add(1));
                if until > self.now {
                    plan.requeue_by(until);
                    continue;
                }
            }

            let failures = last_failure.map_or_else(Failures::default, |last| self.failures_after(last));
            let failures = self.limits_failures_per_index().then_some(failures);
            plan.create.push(NewPod { index: Some(index), failures });
        }
    }

    /// Without `completions`, the first pod that succeeds says that no work is left.
    fn has_emptied_work_queue(&self) -> bool {
        self.spec.completions.is_none() && self.tally.succeeded.total > 0
    }

    fn wanted_active(&self) -> usize {
        if self.is_suspended() {
            return 0;
        }

        let parallelism = self.spec.parallelism.unwrap_or(1);
        let succeeded = self.tally.succeeded.total;
        let wanted = match self.spec.completions {
            // The remaining pods finish what they have, whatever the parallelism is now.
            None if self.has_emptied_work_queue() => return self.active.len(),
            None => parallelism,
            Some(completions) => completions.saturating_sub(succeeded).min(parallelism),
        };
        usize::try_from(wanted).unwrap_or(0)
    }

    /// The active pods whose index is invalid or has a better pod, and then those that have come least far.
    fn surplus_pods(&self, wanted: usize) -> Vec<Arc<PartialPod>> {
        let is_indexed = tally::index_count(self.job).is_some();
        let mut ranked = self.active.clone();
        ranked.stable_sort_by_cached_key(|pod| pod::Progress::of(pod));

        let mut taken = BTreeSet::new();
        let mut kept = 0;
        let mut surplus = Vec::new();
        for pod in ranked.into_iter().rev() {
            let is_duplicate = is_indexed && pod::index(&pod).is_some_and(|index| !taken.insert(index));
            if kept == wanted || is_duplicate || tally::is_out_of_range(self.job, &pod) {
                surplus.push(pod);
            } else {
                kept += 1;
            }
        }

        surplus.into_iter().rev().take(BURST).collect()
    }

    /// The failure counts for the pod that replaces `last`.
    fn failures_after(&self, last: &PartialPod) -> Failures {
        let before = Failures::of(last);
        match policy::evaluate(self.job, last) {
            Verdict::Ignore => Failures { ignored: before.ignored.saturating_add(1), ..before },
            _ => Failures { counted: before.counted.saturating_add(1), ..before },
        }
    }

    fn status(&self, mut reported: Vec<JobCondition>, outcome: Option<Outcome>) -> JobStatus {
        let before = self.job.status.clone().unwrap_or_default();
        let now = self.now;
        let mut completion_time = before.completion_time;
        let mut start_time = before.start_time;
        if !self.is_suspended() {
            start_time.get_or_insert(Time(now));
        }

        if let Some(outcome) = &outcome {
            let (interim, terminal) = outcome.condition_types();
            conditions::set(&mut reported, interim, "True", &outcome.reason, &outcome.message, now);

            // The terminal condition promises that every pod has stopped and is counted (upstream's
            // `enactJobFinished`).
            if self.tracked.is_empty() && self.active.is_empty() && self.terminating.is_empty() {
                // The API requires a start time of a finished Job, and a suspended one may finish through its last pods.
                if self.spec.completions != Some(0) {
                    start_time.get_or_insert(Time(now));
                }
                conditions::set(&mut reported, terminal, "True", &outcome.reason, &outcome.message, now);
                if outcome.success {
                    completion_time.get_or_insert(Time(now));
                }
            }
        } else if self.is_deleting() {
            // Its pods are neither stopped nor started any more, so `Suspended` stays as it is.
        } else if self.is_suspended() {
            // Such a Job is not suspended, but complete, once its other pods have stopped.
            if !self.has_emptied_work_queue() {
                conditions::set(&mut reported, "Suspended", "True", "JobSuspended", "Job suspended", now);
                // Queueing controllers take this as the sign that they may change the pod template.
                start_time = None;
            }
        } else if conditions::has(&reported, "Suspended") {
            conditions::set(&mut reported, "Suspended", "False", "JobResumed", "Job resumed", now);
            start_time = Some(Time(now));
        }

        let nonzero = |count: i32| (count > 0).then_some(count);
        let Tally { succeeded, failed, completed_indexes, failed_indexes, .. } = &self.tally;
        JobStatus {
            active: nonzero(saturating_count(self.active.len())),
            ready: Some(saturating_count(self.active.iter().filter(status::is_ready).count())),
            terminating: Some(saturating_count(self.terminating.len())),
            succeeded: nonzero(succeeded.counted),
            failed: nonzero(failed.counted),
            completed_indexes: (!completed_indexes.is_empty()).then(|| indexes::to_text(completed_indexes)),
            failed_indexes: self.limits_failures_per_index().then(|| indexes::to_text(failed_indexes)),
            conditions: (!reported.is_empty()).then_some(reported),
            start_time,
            completion_time,
            uncounted_terminated_pods: Some(self.tally.uncounted()),
        }
    }
}
