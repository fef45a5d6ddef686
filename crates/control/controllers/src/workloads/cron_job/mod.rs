//! The CronJob controller: creates Jobs on schedule.
//!
//! Reads CronJobs and their Jobs. Creates and deletes Jobs, and writes CronJob status and events. Triggered by
//! CronJobs, their Jobs and the next scheduled time. Schedules without a time zone are in UTC.
//!
//! Of several missed times only the last runs, if it is within the starting deadline.

mod plan;
mod schedule;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use instrumentation::{CONTROLLER_MANAGER, Histogram, exponential_buckets};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::api::{DeleteParams, PropagationPolicy};

use crate::Informers;
use crate::framework::expectations::{AWAIT_CACHE, Expectations};
use crate::framework::indices::ByOwner;
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{api_errors, controller_ref};
use plan::Run;

const WORKERS: usize = 2;
const KIND: &str = "CronJob";
/// The requeue after a conflict. The change that caused it may be one of the schedule, which queues nothing at once.
const RETRY_STATUS: Next = Next::After(Duration::from_secs(1));

static CREATION_SKEW: Histogram<0> = Histogram::new(
    &CONTROLLER_MANAGER,
    "cronjob_controller_job_creation_skew_duration_seconds",
    "[STABLE] Time from a Job's scheduled time until its creation.",
    &[],
    &exponential_buckets::<10>(1.0, 2.0),
);

struct Controller {
    client: kube::Client,
    clock: Clock,
    cron_jobs: Informer<CronJob>,
    jobs: Informer<Job>,
    jobs_by_owner: ByOwner<Job>,
    job_writes: Expectations,
    cron_writes: Expectations,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    CREATION_SKEW.with([]);

    let queue = WorkQueue::new();
    enqueue_cron_jobs(queue.clone(), &informers.cron_jobs, context.clock.clone());
    let keys = queue.clone();
    informers.jobs.on_change(move |change: Change<'_, Job>| {
        for job in [change.old, change.new].into_iter().flatten() {
            if let Some(owner) = controller_ref::controller_of(&job.metadata)
                && owner.kind == KIND
            {
                keys.add(ObjectKey::new(job.metadata.namespace.clone().unwrap_or_default(), &owner.name));
            }
        }
    });

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        cron_jobs: informers.cron_jobs.clone(),
        jobs: informers.jobs.clone(),
        jobs_by_owner: informers.jobs_by_owner.clone(),
        job_writes: Expectations::default(),
        cron_writes: Expectations::default(),
        queue: queue.clone(),
        events: Recorder::new(context, "cronjob-controller", None),
    });

    let caches: [&dyn Cache; 2] = [&informers.cron_jobs, &informers.jobs];
    let workers = Workers { name: "cronjob", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// A changed schedule waits for its next time, as in upstream's `updateCronJob`. If it were reconciled at once, a time
/// from before the change would count as missed.
fn enqueue_cron_jobs(queue: WorkQueue<ObjectKey>, cron_jobs: &Informer<CronJob>, clock: Clock) {
    cron_jobs.on_change(move |change: Change<'_, CronJob>| {
        let cron = change.latest();
        let is_rescheduled = change.old.is_some_and(|old| {
            old.metadata.uid == cron.metadata.uid
                && (old.spec.schedule != cron.spec.schedule || old.spec.time_zone != cron.spec.time_zone)
        });

        let delay = if is_rescheduled { time_until_next_run(cron, clock.now()) } else { None };
        queue.add_after(ObjectKey::of(&**cron), delay.unwrap_or_default());
    });
}

fn time_until_next_run(cron: &CronJob, now: Timestamp) -> Option<Duration> {
    let next = schedule::times(cron, now).ok()?.next?;
    Duration::try_from(next.duration_since(now)).ok()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(cron) = self.cron_jobs.get(key) else {
            self.job_writes.forget(key);
            self.cron_writes.forget(key);
            return Ok(Next::Done);
        };

        let api: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = cron.metadata.uid.as_deref().unwrap_or_default();
        self.job_writes.resolve_unknown_writes(key, &api, "", uid).await?;

        let cache_revision = self.jobs.revision();
        let jobs = self.jobs_of(key, &cron);
        let is_alive = |uid: &str| {
            let mut staying = jobs.iter().filter(|job| job.metadata.deletion_timestamp.is_none());
            staying.any(|job| job.metadata.uid.as_deref() == Some(uid))
        };
        if !self.job_writes.are_satisfied(key, cache_revision, is_alive)
            || !self.cron_writes.are_writes_observed(key, self.cron_jobs.revision())
        {
            return Ok(AWAIT_CACHE);
        }

        let now = self.clock.now();
        let plan = plan::plan(&cron, &jobs, now);
        for event in plan.events {
            self.events.event(&reference(&*cron), event.kind, event.reason, event.message);
        }

        // A failure of one of these three steps must not hold back the others.
        let mut pruned = Ok(());
        for job in &plan.prune {
            pruned = pruned.and(self.delete_job(key, &cron, &api, job).await);
        }
        let mut status = plan.status;
        let started = match &plan.run {
            Some(run) => self.start_run(key, &cron, &api, run, &mut status).await,
            None => Ok(()),
        };

        let wait = plan.requeue_at.and_then(|at| Duration::try_from(at.duration_since(now)).ok());
        if let Some(wait) = wait {
            // The backoff of an error may be longer than the schedule's period.
            self.queue.add_after(key.clone(), wait);
        }

        let next = self.write_status(key, &cron, status).await?;
        started?;
        pruned?;
        Ok(next)
    }

    /// The Jobs that a CronJob controls, and its active ones that have lost their owner reference.
    fn jobs_of(&self, key: &ObjectKey, cron: &CronJob) -> Vec<Arc<Job>> {
        let uid = cron.metadata.uid.as_deref().unwrap_or_default();
        let mut jobs = self.jobs_by_owner.controlled_by(&key.namespace, uid);
        for entry in cron.status.iter().flat_map(|status| status.active.iter().flatten()) {
            if jobs.iter().any(|job| job.metadata.uid == entry.uid) {
                continue;
            }

            let job_key = ObjectKey::new(&key.namespace, entry.name.clone().unwrap_or_default());
            if let Some(job) = self.jobs.get(&job_key)
                && job.metadata.uid == entry.uid
            {
                jobs.push(job);
            }
        }
        jobs
    }

    /// Replaces active Jobs and creates the one that is due, and records in `status` as much as was done.
    async fn start_run(
        &self,
        key: &ObjectKey,
        cron: &CronJob,
        api: &Api<Job>,
        run: &Run,
        status: &mut CronJobStatus,
    ) -> kube::Result<()> {
        for job in &run.replace {
            self.delete_job(key, cron, api, job).await?;
            plan::remove_active(status, job.metadata.uid.as_ref());
        }

        let name = run.job.metadata.name.as_deref().unwrap_or_default();
        match self.job_writes.create(key, api, &run.job).await {
            Ok(created) => {
                CREATION_SKEW.with([]).observe(self.clock.now().duration_since(run.scheduled).as_secs_f64());
                let note = format!("Created job {name}");
                self.events.event(&reference(cron), EventType::Normal, "SuccessfulCreate", note);
                plan::record_run(status, run.scheduled, &created);
            }
            // An earlier reconcile did not write the status, or someone else's Job has the name and stands in for it.
            Err(error) if api_errors::is_already_exists(&error) => {
                let existing = api.get(name).await?;
                let uid = cron.metadata.uid.as_deref().unwrap_or_default();
                if controller_ref::is_controlled_by(&existing.metadata, uid) {
                    self.job_writes.expect_write(key, &existing);
                    plan::record_run(status, run.scheduled, &existing);
                }
            }
            Err(error) if api_errors::is_namespace_terminating(&error) => {}
            Err(error) => {
                let note = format!("Error creating job: {}", api_errors::message(&error));
                self.events.event(&reference(cron), EventType::Warning, "FailedCreate", note);
                return Err(error);
            }
        }
        Ok(())
    }

    async fn delete_job(
        &self,
        key: &ObjectKey,
        cron: &CronJob,
        api: &Api<Job>,
        job: &Job,
    ) -> kube::Result<()> {
        let name = job.metadata.name.as_deref().unwrap_or_default();
        let background = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Background),
            ..DeleteParams::default()
        };

        match self.job_writes.delete(key, api, job, background).await {
            Ok(()) => {
                let note = format!("Deleted job {name}");
                self.events.event(&reference(cron), EventType::Normal, "SuccessfulDelete", note);
                Ok(())
            }
            Err(error) => {
                let note = format!("Deleted job: {}", api_errors::message(&error));
                self.events.event(&reference(cron), EventType::Warning, "FailedDelete", note);
                Err(error)
            }
        }
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        cron: &CronJob,
        status: CronJobStatus,
    ) -> kube::Result<Next> {
        if cron.status.clone().unwrap_or_default() == status {
            return Ok(Next::Done);
        }

        let changed = CronJob { status: Some(status), ..cron.clone() };
        let api: Api<CronJob> = Api::namespaced(self.client.clone(), &key.namespace);
        let is_written = self.cron_writes.write_status(key, &api, &changed).await?;
        Ok(if is_written { Next::Done } else { RETRY_STATUS })
    }
}
