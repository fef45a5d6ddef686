//! Counts each finished pod of a Job exactly once, across crashes. The pod's UID is first recorded in
//! `uncountedTerminatedPods`, then its finalizer is removed, and then the entry becomes a count. The successes of an
//! indexed Job are counted by index instead. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, UncountedTerminatedPods};
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::CollectBTree;

use super::indexes::{self, Indexes};
use super::pod;
use super::policy::{self, Verdict};

/// The most UIDs in `uncountedTerminatedPods`, which keeps a large Job within the size limit of an object.
const MAX_UNCOUNTED: usize = 500;

/// The pods of a Job that have one result.
#[derive(Debug, Default)]
pub(crate) struct Count {
    /// Permanently counted.
    pub counted: i32,
    /// Recorded, but their finalizers are not removed yet.
    uncounted: Vec<String>,
    /// All so far, recorded or not.
    pub total: i32,
}

impl Count {
    /// Continues from a status. An entry becomes a count once its pod is no longer tracked.
    fn resume(counted: Option<i32>, uncounted: Option<Vec<String>>, tracked: &BTreeSet<&str>) -> Self {
        let mut uncounted = uncounted.unwrap_or_default();
        let total = counted.unwrap_or(0).saturating_add(saturating_count(uncounted.len()));
        uncounted.retain(|uid| tracked.contains(uid.as_str()));
        Self { counted: total - saturating_count(uncounted.len()), uncounted, total }
    }
}

/// A Job's succeeded and failed pods and indexes.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub succeeded: Count,
    pub failed: Count,
    pub completed_indexes: Indexes,
    /// Indexes that are not tried again.
    pub failed_indexes: Indexes,
    /// Why a pod's failure is one of the whole Job.
    pub fail_job_message: Option<String>,
    /// The tracked pods that have succeeded or failed.
    pub finished: Vec<Arc<PartialPod>>,
}

/// Whether replacement pods wait until terminating ones have finished.
pub(crate) fn replaces_only_failed_pods(job: &Job) -> bool {
    job.spec.as_ref().is_some_and(|spec| {
        spec.pod_failure_policy.is_some() || spec.pod_replacement_policy.as_deref() == Some("Failed")
    })
}

/// Whether a pod counts as failed. A terminating one may never report a phase.
pub(crate) fn has_failed(job: &Job, pod: &PartialPod) -> bool {
    match status::phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => status::is_deleting(pod) && !replaces_only_failed_pods(job),
    }
}

/// The number of indexes, if the Job has any.
pub(crate) fn index_count(job: &Job) -> Option<i32> {
    let spec = job.spec.as_ref()?;
    (spec.completion_mode.as_deref() == Some("Indexed")).then(|| spec.completions.unwrap_or(0))
}

/// Whether the Job is indexed and the pod has none of its indexes, as after a scale-down. Its result does not count.
pub(crate) fn is_out_of_range(job: &Job, pod: &PartialPod) -> bool {
    index_count(job).is_some_and(|count| pod::index(pod).is_none_or(|index| index >= count))
}

impl Tally {
    /// Continues counting from the Job's status. `tracked` are the pods with the finalizer.
    pub(crate) fn of(job: &Job, tracked: &[Arc<PartialPod>]) -> Self {
        let reported = job.status.clone().unwrap_or_default();
        let uncounted = reported.uncounted_terminated_pods.unwrap_or_default();
        let uids: BTreeSet<&str> = tracked.iter().map(|pod| pod::uid(pod)).collect_btree();
        let parse =
            |text: Option<String>| indexes::parse(&text.unwrap_or_default(), index_count(job).unwrap_or(0));
        let mut tally = Self {
            succeeded: Count::resume(reported.succeeded, uncounted.succeeded, &uids),
            failed: Count::resume(reported.failed, uncounted.failed, &uids),
            completed_indexes: parse(reported.completed_indexes),
            failed_indexes: parse(reported.failed_indexes),
            ..Self::default()
        };

        for pod in tracked.iter().filter(|pod| !is_out_of_range(job, pod)) {
            if status::phase(pod) == "Succeeded" {
                tally.add_success(job, pod);
            } else if has_failed(job, pod) {
                tally.add_failure(job, pod);
            } else {
                continue;
            }
            tally.finished.push(pod.clone());
        }

        // Several pods may succeed for one index, which counts once.
        if index_count(job).is_some() {
            tally.succeeded.counted = saturating_count(tally.completed_indexes.len());
            tally.succeeded.total = tally.succeeded.counted;
        }
        tally
    }

    fn add_success(&mut self, job: &Job, succeeded: &PartialPod) {
        if index_count(job).is_some() {
            // The API server rejects a status with an index in both sets, so the first result stands.
            let index = pod::index(succeeded).filter(|index| !self.failed_indexes.contains(*index));
            self.completed_indexes.extend(index);
        } else if !self.is_recorded(succeeded) {
            self.succeeded.total = self.succeeded.total.saturating_add(1);
        }
    }

    fn add_failure(&mut self, job: &Job, failed: &PartialPod) {
        let verdict = policy::evaluate(job, failed);
        if verdict == Verdict::Ignore {
            return;
        }

        if !self.is_recorded(failed) {
            self.failed.total = self.failed.total.saturating_add(1);
        }

        let limit = job.spec.as_ref().and_then(|spec| spec.backoff_limit_per_index);
        if let Some(limit) = limit
            && (verdict == Verdict::FailIndex || pod::Failures::of(failed).counted >= limit)
        {
            let index = pod::index(failed).filter(|index| !self.completed_indexes.contains(*index));
            self.failed_indexes.extend(index);
        }

        if let Verdict::FailJob(message) = verdict {
            self.fail_job_message.get_or_insert(message);
        }
    }

    /// A terminating pod that was recorded as failed stays so, even if it then succeeds.
    fn is_recorded(&self, pod: &PartialPod) -> bool {
        self.succeeded.uncounted.iter().chain(&self.failed.uncounted).any(|uid| uid == pod::uid(pod))
    }

    /// The indexes below `completions` that have neither completed nor failed, in order.
    pub(crate) fn unfinished_indexes(&self, completions: i32) -> impl Iterator<Item = i32> {
        std::iter::successors(self.next_unfinished(0), |index| self.next_unfinished(index.checked_add(1)?))
            .take_while(move |index| *index < completions)
    }

    fn next_unfinished(&self, mut index: i32) -> Option<i32> {
        while let Some(last) =
            self.completed_indexes.end_of_interval(index).or(self.failed_indexes.end_of_interval(index))
        {
            index = last.checked_add(1)?;
        }
        Some(index)
    }

    pub(crate) fn is_index_finished(&self, index: i32) -> bool {
        self.completed_indexes.contains(index) || self.failed_indexes.contains(index)
    }

    /// Records the results of pods that need no more tracking, and returns those whose finalizers may be removed once
    /// the status is written. `has_failed` decides about each pod that has not succeeded.
    pub(crate) fn record(
        &mut self,
        job: &Job,
        pods: Vec<Arc<PartialPod>>,
        has_failed: &dyn Fn(&PartialPod) -> bool,
    ) -> Vec<Arc<PartialPod>> {
        let mut recorded = Vec::new();
        for pod in pods {
            let is_full = self.succeeded.uncounted.len() + self.failed.uncounted.len() >= MAX_UNCOUNTED;
            let count = if self.is_recorded(&pod) || is_out_of_range(job, &pod) {
                None
            } else if status::phase(&pod) == "Succeeded" {
                index_count(job).is_none().then_some(&mut self.succeeded)
            } else if has_failed(&pod) && policy::evaluate(job, &pod) != Verdict::Ignore {
                Some(&mut self.failed)
            } else {
                None
            };

            match count {
                // The pod keeps its finalizer, so a later reconcile records it.
                Some(_) if is_full => continue,
                Some(count) => count.uncounted.push(pod::uid(&pod).to_owned()),
                None => {}
            }
            recorded.push(pod);
        }
        recorded
    }

    pub(crate) fn uncounted(&self) -> UncountedTerminatedPods {
        let uids = |count: &Count| (!count.uncounted.is_empty()).then(|| count.uncounted.clone());
        UncountedTerminatedPods { succeeded: uids(&self.succeeded), failed: uids(&self.failed) }
    }
}

pub(crate) fn saturating_count(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}
