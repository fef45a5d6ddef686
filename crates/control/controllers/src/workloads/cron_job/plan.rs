//! Plans a CronJob: the Job that is due, the Jobs to delete, and the status. Pure.
//!
//! `status.active` is the record of the Jobs that this controller started, and only they count for the concurrency
//! policy. A Job from `kubectl create job --from` has the same owner, but is not among them.

use std::sync::Arc;

use api_client::events::{EventType, reference};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use small_code::StableSort;

use super::schedule::{self, ScheduleError};
use crate::framework::controller_ref;
use crate::workloads::job;

/// The annotation with a Job's scheduled time.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// An event to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub kind: EventType,
    pub reason: &'static str,
    pub message: String,
}

/// The writes of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub events: Vec<Event>,
    /// Finished Jobs beyond the history limits.
    pub prune: Vec<Arc<Job>>,
    pub run: Option<Run>,
    /// The status without the effects of `run`.
    pub status: CronJobStatus,
    /// The next scheduled time.
    pub requeue_at: Option<Timestamp>,
}

/// A scheduled time that is due.
#[derive(Debug)]
pub(crate) struct Run {
    pub scheduled: Timestamp,
    /// The active Jobs to delete first.
    pub replace: Vec<Arc<Job>>,
    pub job: Box<Job>,
}

impl Plan {
    fn add_event(&mut self, kind: EventType, reason: &'static str, message: impl Into<String>) {
        self.events.push(Event { kind, reason, message: message.into() });
    }
}

/// Plans a CronJob with the Jobs that it controls or has as active.
pub(crate) fn plan(cron: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Plan {
    let mut plan = Plan { status: cron.status.clone().unwrap_or_default(), ..Plan::default() };
    follow_active_jobs(jobs, &mut plan);
    plan.prune = beyond_history_limits(cron, jobs);

    if cron.metadata.deletion_timestamp.is_none()
        && let Err(error) = schedule_run(cron, jobs, now, &mut plan)
    {
        plan.add_event(EventType::Warning, error.reason(), error.to_string());
    }

    // The Job of the due time is not unexpected: an earlier reconcile created it, but did not write the status.
    let due_name = plan.run.as_ref().map(|run| job_name(cron, run.scheduled));
    for unfinished in jobs.iter().filter(|job| job::finished(job).is_none()) {
        if !is_active(&plan.status, unfinished) && unfinished.metadata.name != due_name {
            let message =
                format!("Saw a job that the controller did not create or forgot: {}", name(unfinished));
            plan.add_event(EventType::Warning, "UnexpectedJob", message);
        }
    }
    plan
}

fn name(job: &Job) -> &str {
    job.metadata.name.as_deref().unwrap_or_default()
}

fn is_active(status: &CronJobStatus, job: &Job) -> bool {
    status.active.iter().flatten().any(|entry| entry.uid == job.metadata.uid)
}

/// Records the Job of a scheduled time.
pub(crate) fn record_run(status: &mut CronJobStatus, scheduled: Timestamp, started: &Job) {
    if job::finished(started).is_none() {
        status.active.get_or_insert_default().push(reference(started));
    }
    status.last_schedule_time = Some(Time(scheduled));
}

pub(crate) fn remove_active(status: &mut CronJobStatus, uid: Option<&String>) {
    let mut active = status.active.take().unwrap_or_default();
    active.retain(|entry| entry.uid.as_ref() != uid);
    status.active = (!active.is_empty()).then_some(active);
}

/// Removes the Jobs that have finished or disappeared from `status.active`, and notes the last success.
fn follow_active_jobs(jobs: &[Arc<Job>], plan: &mut Plan) {
    for entry in plan.status.active.clone().unwrap_or_default() {
        let name = entry.name.as_deref().unwrap_or_default();
        match jobs.iter().find(|job| job.metadata.uid == entry.uid) {
            Some(active) => {
                let Some(condition) = job::finished(active) else { continue };
                let message = format!("Saw completed job: {name}, condition: {}", condition.type_);
                plan.add_event(EventType::Normal, "SawCompletedJob", message);
            }
            None => {
                plan.add_event(EventType::Normal, "MissingJob", format!("Active job went missing: {name}"))
            }
        }
        remove_active(&mut plan.status, entry.uid.as_ref());
    }

    let complete = jobs.iter().filter(|job| has_finished_as(job, "Complete"));
    let completions = complete.filter_map(|job| job.status.as_ref()?.completion_time.clone());
    plan.status.last_successful_time =
        completions.chain(plan.status.last_successful_time.take()).max_by_key(|time| time.0);
}

fn has_finished_as(job: &Job, condition_type: &str) -> bool {
    job::finished(job).is_some_and(|condition| condition.type_ == condition_type)
}

/// The oldest finished Jobs beyond the history limits.
fn beyond_history_limits(cron: &CronJob, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let mut surplus = oldest_finished(cron, jobs, "Complete", cron.spec.successful_jobs_history_limit);
    surplus.extend(oldest_finished(cron, jobs, "Failed", cron.spec.failed_jobs_history_limit));
    surplus.retain(|job| job.metadata.deletion_timestamp.is_none());
    surplus
}

/// The Jobs that finished with this condition, except the newest `limit`.
fn oldest_finished(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    condition_type: &str,
    limit: Option<i32>,
) -> Vec<Arc<Job>> {
    let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { return Vec::new() };

    let uid = cron.metadata.uid.as_deref().unwrap_or_default();
    let controlled = jobs.iter().filter(|job| controller_ref::is_controlled_by(&job.metadata, uid));
    let mut finished: Vec<_> =
        controlled.filter(|job| has_finished_as(job, condition_type)).cloned().collect();

    // A Job that never started counts as the newest, as in upstream's `byJobStartTime`.
    finished.stable_sort_by_cached_key(|job| {
        let started = job.status.as_ref().and_then(|status| status.start_time.as_ref());
        (started.map_or(Timestamp::MAX, |time| time.0), name(job).to_owned())
    });
    finished.truncate(finished.len().saturating_sub(limit));
    finished
}

fn schedule_run(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    now: Timestamp,
    plan: &mut Plan,
) -> Result<(), ScheduleError> {
    let spec = &cron.spec;
    let zone = schedule::time_zone(spec)?;
    if spec.suspend == Some(true) {
        return Ok(());
    }

    if spec.schedule.contains("TZ") {
        let message = format!(
            "CRON_TZ or TZ used in schedule {:?} is not officially supported, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details",
            spec.schedule
        );
        plan.add_event(EventType::Warning, "UnsupportedSchedule", message);
    }

    let times = schedule::times(cron, now)?;
    plan.requeue_at = times.next;
    if times.missed_too_many {
        let message =
            "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.add_event(EventType::Warning, "TooManyMissedTimes", message);
    }

    let Some(scheduled) = times.due else { return Ok(()) };
    let active: Vec<_> = jobs.iter().filter(|job| is_active(&plan.status, job)).cloned().collect();
    // An `@every` schedule can be due several times in the minute that names a Job.
    let due_name = job_name(cron, scheduled);
    if active.iter().any(|job| name(job) == due_name) {
        return Ok(());
    }

    let replace = match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let message =
                "Not starting job because prior execution is running and concurrency policy is Forbid";
            plan.add_event(EventType::Normal, "JobAlreadyActive", message);
            return Ok(());
        }
        Some("Replace") => active,
        _ => Vec::new(),
    };
    plan.run = Some(Run { scheduled, replace, job: Box::new(new_job(cron, spec, scheduled, zone)) });
    Ok(())
}

/// Jobs are named after their scheduled minute, so none is created twice.
fn job_name(cron: &CronJob, scheduled: Timestamp) -> String {
    format!("{}-{}", cron.metadata.name.as_deref().unwrap_or_default(), scheduled.as_second() / 60)
}

fn new_job(cron: &CronJob, spec: &CronJobSpec, scheduled: Timestamp, zone: TimeZone) -> Job {
    let template = spec.job_template.clone();
    let from = template.metadata.unwrap_or_default();

    let local = scheduled.to_zoned(zone);
    let format = if local.offset().is_zero() { "%Y-%m-%dT%H:%M:%SZ" } else { "%Y-%m-%dT%H:%M:%S%:z" };
    let mut annotations = from.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED.to_owned(), local.strftime(format).to_string());

    Job {
        metadata: ObjectMeta {
            name: Some(job_name(cron, scheduled)),
            namespace: cron.metadata.namespace.clone(),
            labels: from.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_ref::owner_reference(cron)]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}
