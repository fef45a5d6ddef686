//! Plans a Job: its status, and the pods to create, release and delete. Pure.
//!
//! The status is written before anything that follows from it (see [`super::tally`]).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::PartialPod;
use pod_rules::status;

use super::conditions::{self, Outcome};
use super::indexes::{self, Indexes};
use super::pod::{self, Failures};
use super::policy::{self, Verdict};
use super::tally::{self, Tally, number};
use crate::replica_set::{BURST, deletion_order};

/// The `managedBy` value of this controller.
const CONTROLLER_NAME: &str = "kubernetes.io/job-controller";
const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(10);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_mins(10);

/// A pod to create: its completion index and, with `backoffLimitPerIndex`, that index's failures so far.
pub(crate) type NewPodIndex = Option<(i32, Option<Failures>)>;

/// The writes of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The new status. Nothing below happens until it is written.
    pub status: Option<JobStatus>,
    /// Counted pods, whose finalizer is removed.
    pub release: Vec<Arc<PartialPod>>,
    /// Pods that are too many: deleted without being counted.
    pub discard: Vec<Arc<PartialPod>>,
    /// Pods that run although the Job is over: deleted, and counted like any other.
    pub delete: Vec<Arc<PartialPod>>,
    pub create: Vec<NewPodIndex>,
    /// When to requeue.
    pub wake: Option<Timestamp>,
}

struct Snapshot<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    /// Neither ended nor being deleted.
    active: Vec<Arc<PartialPod>>,
    /// Being deleted, and not ended.
    terminating: Vec<Arc<PartialPod>>,
    pods: &'a [Arc<PartialPod>],
    tally: Tally,
    now: Timestamp,
}

pub(crate) fn plan(job: &Job, pods: &[Arc<PartialPod>], now: Timestamp) -> Plan {
    let Some(spec) = job.spec.as_ref() else { return Plan::default() };
    let tracked = || pods.iter().filter(|pod| pod::is_tracked(pod)).cloned().collect();
    if spec.managed_by.as_deref().is_some_and(|manager| manager != CONTROLLER_NAME) {
        return Plan::default();
    }
    if conditions::finished(job).is_some() || job.metadata.deletion_timestamp.is_some() {
        return Plan { release: tracked(), ..Plan::default() };
    }
    let (active, rest): (Vec<_>, Vec<_>) = pods.iter().cloned().partition(status::is_active);
    let terminating = rest.into_iter().filter(|pod| !status::is_terminal(pod)).collect();
    Snapshot { job, spec, active, terminating, pods, tally: Tally::of(job, pods), now }.plan()
}

impl Snapshot<'_> {
    fn plan(self) -> Plan {
        let reported =
            self.job.status.as_ref().and_then(|reported| reported.conditions.clone()).unwrap_or_default();
        let end = Outcome::decided(&reported).or_else(|| self.end());
        let mut plan = Plan { release: self.release(end.is_some()), ..Plan::default() };
        if end.is_some() {
            plan.delete = self.active.iter().take(BURST).cloned().collect();
        } else {
            self.scale(&mut plan);
            let deadline = self.deadline().filter(|at| *at > self.now);
            plan.wake = [plan.wake, deadline].into_iter().flatten().min();
        }
        plan.status = Some(self.status(reported, end));
        plan
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// The Job's outcome, ignoring pods that still run.
    fn end(&self) -> Option<Outcome> {
        let tally = &self.tally;
        if let Some(why) = &tally.fatal {
            return Some(Outcome::failure("PodFailurePolicy", why.as_str()));
        }
        if tally.all_failed() > self.spec.backoff_limit.unwrap_or(6) || self.restarts_too_often() {
            let message = "Job has reached the specified backoff limit";
            return Some(Outcome::failure("BackoffLimitExceeded", message));
        }
        if self.deadline().is_some_and(|at| at <= self.now) {
            let message = "Job was active longer than specified deadline";
            return Some(Outcome::failure("DeadlineExceeded", message));
        }
        if let Some(completions) = tally::indexed(self.job)
            && let Some(end) = self.end_by_index(completions)
        {
            return Some(end);
        }
        let succeeded = tally.all_succeeded();
        let enough = self.spec.completions.map_or(succeeded > 0, |wanted| succeeded >= wanted);
        let message = "Reached expected number of succeeded pods";
        (enough && self.active.is_empty()).then(|| Outcome::success("CompletionsReached", message))
    }

    fn end_by_index(&self, completions: i32) -> Option<Outcome> {
        let Tally { done, lost, .. } = &self.tally;
        if self.spec.max_failed_indexes.is_some_and(|most| number(lost.len()) > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(Outcome::failure("MaxFailedIndexesExceeded", message));
        }
        if !lost.is_empty() && number(done.union(lost).count()) >= completions {
            return Some(Outcome::failure("FailedIndexes", "Job has failed indexes"));
        }
        let rule = policy::success(self.job, done, completions)?;
        Some(Outcome::success("SuccessPolicy", format!("Matched rules at index {rule}")))
    }

    /// Containers that are started again in their pod count as failures.
    fn restarts_too_often(&self) -> bool {
        let template = self.spec.template.spec.as_ref();
        if template.and_then(|spec| spec.restart_policy.as_deref()) != Some("OnFailure") {
            return false;
        }
        let running = self.pods.iter().filter(|pod| matches!(status::phase(pod), "Running" | "Pending"));
        let restarts = running.map(|pod| pod::restarts(pod)).fold(0, i32::saturating_add);
        restarts > 0 && restarts >= self.spec.backoff_limit.unwrap_or(6)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.spec.active_deadline_seconds.filter(|_| !self.is_suspended())?;
        let started = self.job.status.as_ref()?.start_time.as_ref()?.0;
        Some(started.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX))
    }

    /// Pods that ended and need no tracking any more. Where failures are limited by index, the last failed pod of one
    /// stays until another has taken over its count.
    fn release(&self, over: bool) -> Vec<Arc<PartialPod>> {
        let holds = |pod: &PartialPod| {
            let by_index = !over && self.spec.backoff_limit_per_index.is_some();
            let index = pod::index(pod).filter(|index| {
                by_index && !self.tally.done.contains(index) && !self.tally.lost.contains(index)
            });
            index.is_some_and(|index| {
                let last = self.last_failed(index);
                let replaced = self.active.iter().any(|active| pod::index(active) == Some(index));
                !replaced && last.is_some_and(|last| last.metadata.uid == pod.metadata.uid)
            })
        };
        self.tally.ended.iter().filter(|pod| !holds(pod)).cloned().collect()
    }

    fn last_failed(&self, index: i32) -> Option<&Arc<PartialPod>> {
        let failed = self
            .tally
            .ended
            .iter()
            .filter(|pod| pod::index(pod) == Some(index) && status::phase(pod) != "Succeeded");
        failed.max_by_key(|pod| (Failures::of(pod).all(), pod::ended_at(pod), pod.metadata.uid.clone()))
    }

    /// Creates or deletes pods to reach the desired parallelism.
    fn scale(&self, plan: &mut Plan) {
        let wanted = self.wanted();
        let mut surplus = self.misplaced();
        let keep: Vec<_> = self
            .active
            .iter()
            .filter(|pod| !surplus.iter().any(|one| Arc::ptr_eq(one, pod)))
            .cloned()
            .collect();
        match keep.len().cmp(&wanted) {
            Ordering::Greater => {
                let pods_per_node = BTreeMap::new();
                let extra = keep.len() - wanted;
                surplus.extend(deletion_order(keep, &pods_per_node, self.now).into_iter().take(extra));
            }
            Ordering::Less if surplus.is_empty() => self.grow(wanted - keep.len(), plan),
            Ordering::Less | Ordering::Equal => {}
        }
        surplus.truncate(BURST);
        plan.discard = surplus;
    }

    fn wanted(&self) -> usize {
        if self.is_suspended() {
            return 0;
        }
        let parallel = self.spec.parallelism.unwrap_or(1);
        let succeeded = self.tally.all_succeeded();
        let wanted = match self.spec.completions {
            None if succeeded > 0 => number(self.active.len()).min(parallel),
            None => parallel,
            Some(completions) => completions.saturating_sub(succeeded).min(parallel),
        };
        usize::try_from(wanted).unwrap_or(0)
    }

    /// Active pods whose index is duplicated, completed, failed or invalid.
    fn misplaced(&self) -> Vec<Arc<PartialPod>> {
        let Some(completions) = tally::indexed(self.job) else { return Vec::new() };
        let mut seen = Indexes::new();
        let useless = |pod: &&Arc<PartialPod>| {
            pod::index(pod).is_none_or(|index| {
                let over = self.tally.done.contains(&index) || self.tally.lost.contains(&index);
                index >= completions || over || !seen.insert(index)
            })
        };
        let mut oldest: Vec<&Arc<PartialPod>> = self.active.iter().collect();
        oldest.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0));
        oldest.into_iter().filter(useless).cloned().collect()
    }

    fn grow(&self, missing: usize, plan: &mut Plan) {
        let waits = tally::waits_for_the_end(self.job);
        let missing = if waits { missing.saturating_sub(self.terminating.len()) } else { missing };
        let by_index = self.spec.backoff_limit_per_index.is_some();
        if !by_index && let Some(until) = self.backoff() {
            plan.wake = Some(until);
            return;
        }
        let Some(completions) = tally::indexed(self.job) else {
            plan.create = vec![None; missing.min(BURST)];
            return;
        };
        let awaited = self.terminating.iter().filter(|_| waits);
        let taken: Indexes = self.active.iter().chain(awaited).filter_map(|pod| pod::index(pod)).collect();
        let free = (0..completions).filter(|index| {
            let Tally { done, lost, .. } = &self.tally;
            !(done.contains(index) || lost.contains(index) || taken.contains(index))
        });
        for index in free {
            if plan.create.len() >= missing.min(BURST) {
                return;
            }
            let last = self.last_failed(index).filter(|_| by_index);
            match last.and_then(|last| self.backoff_of(last)) {
                Some(until) => plan.wake = Some(plan.wake.map_or(until, |known| known.min(until))),
                None => plan.create.push(Some((index, by_index.then(|| self.failures_after(last))))),
            }
        }
    }

    /// The failure counts for the pod that replaces `last`.
    fn failures_after(&self, last: Option<&Arc<PartialPod>>) -> Failures {
        let Some(last) = last else { return Failures::default() };
        let before = Failures::of(last);
        match policy::evaluate(self.job, last) {
            Verdict::Ignore => Failures { ignored: before.ignored.saturating_add(1), ..before },
            _ => Failures { counted: before.counted.saturating_add(1), ..before },
        }
    }

    /// The end of the exponential backoff after consecutive pod failures.
    fn backoff(&self) -> Option<Timestamp> {
        let ended = |failed: bool| {
            let pods = self.pods.iter().filter(move |pod| match failed {
                // A discarded pod does not count as failed.
                true => {
                    tally::has_failed(self.job, pod) && (pod::is_tracked(pod) || !status::is_deleting(pod))
                }
                false => status::phase(pod) == "Succeeded",
            });
            pods.filter_map(|pod| pod::ended_at(pod))
        };
        let success = ended(false).max();
        let failures: Vec<_> = ended(true).filter(|at| success.is_none_or(|success| *at > success)).collect();
        let last = *failures.iter().max()?;
        Some(after(last, number(failures.len()))).filter(|until| *until > self.now)
    }

    /// The same for one index, by its last failed pod.
    fn backoff_of(&self, last: &PartialPod) -> Option<Timestamp> {
        let times = Failures::of(last).all().saturating_add(1);
        Some(after(pod::ended_at(last)?, times)).filter(|until| *until > self.now)
    }

    fn status(
        &self,
        mut reported: Vec<k8s_openapi::api::batch::v1::JobCondition>,
        end: Option<Outcome>,
    ) -> JobStatus {
        let before = self.job.status.clone().unwrap_or_default();
        let mut start_time = before.start_time;
        let now = self.now;
        if end.is_none() && self.is_suspended() {
            conditions::report(&mut reported, "Suspended", "True", ("JobSuspended", "Job suspended"), now);
        } else if conditions::has(&reported, "Suspended") && end.is_none() {
            conditions::report(&mut reported, "Suspended", "False", ("JobResumed", "Job resumed"), now);
            start_time = Some(Time(now));
        }
        if start_time.is_none() && !self.is_suspended() {
            start_time = Some(Time(now));
        }
        let Tally { noted, done, lost, .. } = &self.tally;
        let uncounted = noted.succeeded.is_some() || noted.failed.is_some() || !self.tally.ended.is_empty();
        let mut completion_time = before.completion_time;
        if let Some(end) = &end {
            let (coming, over) = end.conditions();
            let why = (end.reason.as_str(), end.message.as_str());
            conditions::report(&mut reported, coming, "True", why, now);
            if !uncounted && self.active.is_empty() && self.terminating.is_empty() {
                conditions::report(&mut reported, over, "True", why, now);
                completion_time = completion_time.or_else(|| end.success.then_some(Time(now)));
            }
        }
        let some = |count: i32| (count > 0).then_some(count);
        let is_indexed = tally::indexed(self.job).is_some();
        let by_index = is_indexed && self.spec.backoff_limit_per_index.is_some();
        let text = |indexes: &Indexes| Some(indexes::print(indexes));
        JobStatus {
            active: some(number(self.active.len())),
            ready: Some(number(self.active.iter().filter(status::is_ready).count())),
            terminating: Some(number(self.terminating.len())),
            succeeded: some(self.tally.succeeded),
            failed: some(self.tally.failed),
            completed_indexes: text(done).filter(|text| is_indexed && !text.is_empty()),
            failed_indexes: text(lost).filter(|_| by_index),
            conditions: (!reported.is_empty()).then_some(reported),
            start_time,
            completion_time,
            uncounted_terminated_pods: Some(noted.clone()),
        }
    }
}

/// The end of the backoff after the given number of failures.
fn after(failure: Timestamp, times: i32) -> Timestamp {
    let doublings = u32::try_from(times.saturating_sub(1)).unwrap_or(0).min(16);
    let pause = INITIAL_BACKOFF.checked_mul(1 << doublings).unwrap_or(MAX_BACKOFF).min(MAX_BACKOFF);
    failure.saturating_add(pause).unwrap_or(Timestamp::MAX)
}
