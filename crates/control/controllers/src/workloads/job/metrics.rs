//! The Job controller's metrics.

use std::time::Duration;

use instrumentation::{CONTROLLER_MANAGER, Counter, Histogram, exponential_buckets};
use k8s_openapi::api::batch::v1::{Job, JobStatus};

use super::plan::Plan;

static SYNCS: Counter<3> = Counter::new(
    &CONTROLLER_MANAGER,
    "job_controller_job_syncs_total",
    "[STABLE] Reconciles of Jobs.",
    &["action", "completion_mode", "result"],
);
static SYNC_DURATION: Histogram<3> = Histogram::new(
    &CONTROLLER_MANAGER,
    "job_controller_job_sync_duration_seconds",
    "[STABLE] Duration of reconciling a Job.",
    &["action", "completion_mode", "result"],
    &exponential_buckets::<15>(0.004, 2.0),
);
static FINISHED: Counter<3> = Counter::new(
    &CONTROLLER_MANAGER,
    "job_controller_jobs_finished_total",
    "[STABLE] Jobs that finished.",
    &["completion_mode", "reason", "result"],
);
static PODS_FINISHED: Counter<2> = Counter::new(
    &CONTROLLER_MANAGER,
    "job_controller_job_pods_finished_total",
    "[STABLE] Finished pods that a Job's status counts.",
    &["completion_mode", "result"],
);

/// The `action` of a reconcile that waits for the cache to show earlier writes.
pub(super) const RECONCILING: &str = "reconciling";
/// The `action` of a reconcile that creates and deletes no pod.
pub(super) const TRACKING: &str = "tracking";

/// Creates the series of the most common kind of Job with the value zero.
pub(super) fn create_series() {
    SYNCS.with([TRACKING, "NonIndexed", "success"]);
    SYNC_DURATION.with([TRACKING, "NonIndexed", "success"]);
    FINISHED.with(["NonIndexed", "CompletionsReached", "succeeded"]);
    PODS_FINISHED.with(["NonIndexed", "succeeded"]);
}

fn completion_mode(job: &Job) -> &'static str {
    let mode = job.spec.as_ref().and_then(|spec| spec.completion_mode.as_deref());
    if mode == Some("Indexed") { "Indexed" } else { "NonIndexed" }
}

/// The `action` of a reconcile that carries out `plan`.
pub(super) fn action_label(plan: &Plan) -> &'static str {
    if !plan.create.is_empty() {
        "pods_created"
    } else if plan.discard.is_empty() && plan.delete.is_empty() {
        TRACKING
    } else {
        "pods_deleted"
    }
}

pub(super) fn record_sync(job: &Job, action: &str, succeeded: bool, elapsed: Duration) {
    let labels = [action, completion_mode(job), if succeeded { "success" } else { "error" }];
    SYNCS.with(labels).inc();
    SYNC_DURATION.with(labels).observe_duration(elapsed);
}

/// Counts the pods, and the Job, that a status which was just written shows as finished.
pub(super) fn record_status(before: &Job, after: &Job) {
    let mode = completion_mode(after);
    let empty = JobStatus::default();
    let old = before.status.as_ref().unwrap_or(&empty);
    let new = after.status.as_ref().unwrap_or(&empty);

    for (result, old, new) in
        [("succeeded", old.succeeded, new.succeeded), ("failed", old.failed, new.failed)]
    {
        let added = new.unwrap_or(0).saturating_sub(old.unwrap_or(0));
        PODS_FINISHED.with([mode, result]).add(u64::try_from(added).unwrap_or(0));
    }

    let known = old.conditions.as_deref().unwrap_or_default();
    for condition in new.conditions.iter().flatten().filter(|condition| !known.contains(condition)) {
        let result = match (condition.type_.as_str(), condition.status.as_str()) {
            ("Complete", "True") => "succeeded",
            ("Failed", "True") => "failed",
            _ => continue,
        };
        FINISHED.with([mode, condition.reason.as_deref().unwrap_or_default(), result]).inc();
    }
}
