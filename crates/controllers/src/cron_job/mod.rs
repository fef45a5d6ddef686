//! The CronJob controller: creates Jobs on schedule.
//!
//! Reads CronJobs and their Jobs. Creates and deletes Jobs, and writes CronJob status and events. Triggered by
//! CronJobs, their Jobs and the next scheduled time. Schedules without a time zone are in UTC.
//!
//! Of several missed times only the last runs, if it is within the starting deadline.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::{Change, Informer};
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use instrumentation::{CONTROLLER_MANAGER, Histogram, exponential_buckets};
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::api::{DeleteParams, PropagationPolicy};

use crate::expectations::{AWAIT_CACHE, Expectations};
use crate::indices::ByOwner;
use crate::wiring::{self, Cache};
use crate::{Informers, api_errors, controller_ref};

const WORKERS: usize = 2;
const KIND: &str = "CronJob";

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
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    jobs_by_owner: ByOwner<Job>,
    job_writes: Expectations,
    cron_writes: Expectations,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    CREATION_SKEW.with([]);
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.cron_jobs);
    let keys = queue.clone();
    informers.jobs.on_change(move |change: Change<'_, Job>| {
        let meta = &change.latest().metadata;
        let owner = controller_ref::controller_of(meta).filter(|owner| owner.kind == KIND);
        if let Some(owner) = owner {
            keys.add(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), owner.name.clone()));
        }
    });
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        crons: informers.cron_jobs.clone(),
        jobs: informers.jobs.clone(),
        jobs_by_owner: informers.jobs_by_owner.clone(),
        job_writes: Expectations::default(),
        cron_writes: Expectations::default(),
        events: Recorder::new(context, "cronjob-controller", None),
    });
    let caches: [&dyn Cache; 2] = [&informers.cron_jobs, &informers.jobs];
    wiring::run(context, ("cronjob", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(cron) = self.crons.get(key) else {
            self.job_writes.forget(key);
            self.cron_writes.forget(key);
            return Ok(Next::Done);
        };
        let api: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = cron.metadata.uid.as_deref().unwrap_or_default();
        self.job_writes.resolve(key, &api, "", uid).await?;
        let seen = self.jobs.revision();
        let jobs = self.jobs_by_owner.controlled(uid);
        let alive = |uid: &str| {
            let staying = jobs.iter().filter(|job| job.metadata.deletion_timestamp.is_none());
            staying.into_iter().any(|job| job.metadata.uid.as_deref() == Some(uid))
        };
        if !self.job_writes.met(key, seen, alive)
            || !self.cron_writes.met(key, self.crons.revision(), |_| false)
        {
            return Ok(AWAIT_CACHE);
        }
        let now = self.clock.now();
        let plan = plan::plan(&cron, &jobs, now);
        for note in plan.notes {
            self.events.event(&reference(&*cron), note.kind, note.reason, note.text);
        }
        for job in &plan.delete {
            self.delete(key, &cron, &api, job).await?;
        }
        let mut status = plan.status;
        if let Some(job) = plan.create {
            match self.create(key, &cron, &api, &job).await? {
                Some(created) => status.active.get_or_insert_default().push(plan::entry(&created)),
                // The time stays due.
                None => return Ok(Next::Done),
            }
        }
        self.write_status(key, &cron, status).await?;
        let wait = plan.wake.and_then(|at| Duration::try_from(at.duration_since(now)).ok());
        Ok(wait.map_or(Next::Done, Next::After))
    }

    /// Creates a Job; `None` in a terminating namespace.
    async fn create(
        &self,
        key: &ObjectKey,
        cron: &CronJob,
        api: &Api<Job>,
        job: &Job,
    ) -> kube::Result<Option<Job>> {
        match self.job_writes.create(key, api, job).await {
            Ok(created) => {
                let scheduled = job.metadata.annotations.as_ref().and_then(|all| all.get(plan::SCHEDULED));
                if let Some(scheduled) = scheduled.and_then(|time| time.parse().ok()) {
                    CREATION_SKEW.with([]).observe(self.clock.now().duration_since(scheduled).as_secs_f64());
                }
                let name = created.metadata.name.as_deref().unwrap_or_default();
                let note = format!("Created job {name}");
                self.events.event(&reference(cron), EventType::Normal, "SuccessfulCreate", note);
                Ok(Some(created))
            }
            Err(error) if api_errors::namespace_terminates(&error) => Ok(None),
            Err(error) => {
                let note = format!("Error creating job: {}", api_errors::message(&error));
                self.events.event(&reference(cron), EventType::Warning, "FailedCreate", note);
                Err(error)
            }
        }
    }

    async fn delete(&self, key: &ObjectKey, cron: &CronJob, api: &Api<Job>, job: &Job) -> kube::Result<()> {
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

    async fn write_status(&self, key: &ObjectKey, cron: &CronJob, status: CronJobStatus) -> kube::Result<()> {
        if cron.status.clone().unwrap_or_default() == status {
            return Ok(());
        }
        let changed = CronJob { status: Some(status), ..cron.clone() };
        let api: Api<CronJob> = Api::namespaced(self.client.clone(), &key.namespace);
        self.cron_writes.write_status(key, &api, &changed).await?;
        Ok(())
    }
}
