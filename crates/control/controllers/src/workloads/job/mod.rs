//! The Job controller: runs pods until enough have succeeded.
//!
//! Reads Jobs and pods. Creates, deletes, adopts and releases pods and removes their finalizer; writes Job status and
//! events. Triggered by Jobs, their pods, orphan pods, and the end of a backoff or deadline.
//!
//! A reconcile either writes the status or acts on it, never both: a finalizer is removed only after the status records
//! the pod. It also removes the finalizer from pods of deleted Jobs.

mod backoff;
mod conditions;
mod indexes;
mod metrics;
mod orphans;
mod plan;
mod pod;
mod policy;
mod tally;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Index, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};
use serde_json::json;
use tokio::time::Instant;

use crate::Informers;
use crate::framework::batching;
use crate::framework::expectations::{AWAIT_CACHE, Expectations};
use crate::framework::indices::{ByOwner, Selector};
use crate::framework::pod_control::{Error, PodControl};
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{api_errors, controller_ref};
use backoff::FailureBackoff;
use plan::Plan;

pub(crate) use conditions::finished;

const WORKERS: usize = 4;
/// As upstream. No event tells a Job that its quota has capacity again, or that a webhook is back.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const COMPONENT: &str = "job-controller";
/// The `managedBy` value of this controller.
const CONTROLLER_NAME: &str = "kubernetes.io/job-controller";

struct Controller {
    client: kube::Client,
    clock: Clock,
    jobs: Informer<Job>,
    pods: Informer<PartialPod>,
    pods_by_owner: ByOwner<PartialPod>,
    /// Tracked pods by namespace and name of the Job that controls them, even if that Job no longer exists.
    tracked: Index<PartialPod>,
    control: PodControl,
    job_writes: Expectations,
    backoffs: Mutex<BTreeMap<ObjectKey, JobBackoff>>,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

#[derive(Default)]
struct JobBackoff {
    /// A Job that is recreated under the same name starts without backoff.
    job_uid: Option<String>,
    backoff: FailureBackoff,
}

fn selector(job: &Job) -> Option<&LabelSelector> {
    job.spec.as_ref()?.selector.as_ref()
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    metrics::create_series();
    let queue = WorkQueue::with_max_backoff(MAX_BACKOFF);
    wiring::enqueue_on_change(&queue, &informers.jobs);
    wiring::enqueue_owners(&queue, &informers.jobs, &informers.pods, |job| selector(job).map(Selector::Full));

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        jobs: informers.jobs.clone(),
        pods: informers.pods.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        tracked: index_tracked_pods(&informers.pods),
        control: PodControl::new(context, COMPONENT),
        job_writes: Expectations::default(),
        backoffs: Mutex::default(),
        queue: queue.clone(),
        events: Recorder::new(context, COMPONENT, None),
    });

    let caches: [&dyn Cache; 2] = [&informers.jobs, &informers.pods];
    let workers = Workers { name: "job", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
    orphans::start(context, informers);
}

fn index_tracked_pods(pods: &Informer<PartialPod>) -> Index<PartialPod> {
    pods.index(|pod| {
        let Some(owner) = controller_ref::controller_of(&pod.metadata) else { return Vec::new() };
        if owner.kind != "Job" || owner.api_version != "batch/v1" || !pod::is_tracked(pod) {
            return Vec::new();
        }

        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        vec![ObjectKey::new(namespace, owner.name.clone()).to_string()]
    })
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        if self.jobs.is_unreadable(key) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let job = self.jobs.get(key);
        self.release_stale_pods(key, job.as_deref()).await?;
        let Some(job) = job else {
            self.control.writes.forget(key);
            self.job_writes.forget(key);
            self.backoffs.lock().remove(key);
            return Ok(Next::Done);
        };

        // Another controller's Job is left alone entirely: it may use the same finalizer, and other owners for its pods.
        let manager = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
        if manager.is_some_and(|manager| manager != CONTROLLER_NAME) {
            return Ok(Next::Done);
        }

        // A finished Job adopts nothing, because the pods would be deleted with it.
        if conditions::finished(&job).is_some() {
            self.backoffs.lock().remove(key);
            let uid = job.metadata.uid.as_deref().unwrap_or_default();
            let pods = self.pods_by_owner.controlled_by(&key.namespace, uid);
            self.remove_finalizers(key, &pods).await?;
            return Ok(Next::Done);
        }

        let started = Instant::now();
        let mut action = metrics::TRACKING;
        let result = self.sync(key, &job, &mut action).await;
        metrics::record_sync(&job, action, result.is_ok(), started.elapsed());
        result
    }

    /// Reconciles an existing Job, and sets `action` to its label in the metrics.
    /// Corresponds to upstream's `syncJob`.
    async fn sync(&self, key: &ObjectKey, job: &Job, action: &mut &'static str) -> Result<Next, Error> {
        let selector = labels::compile(selector(job))?;
        // A Job with an empty selector would never find its own pods.
        let Some(spec) = job.spec.as_ref().filter(|spec| spec.selector.is_some()) else {
            return Ok(Next::Done);
        };

        let api = self.pods_api(key);
        let uid = job.metadata.uid.as_deref().unwrap_or_default();
        self.control.writes.resolve_unknown_writes(key, &api, &selector.to_string(), uid).await?;

        let cache_revision = self.pods.revision();
        let pods = self.pods_by_owner.claimable(&job.metadata, &selector);
        batching::pace(&self.queue, key, pods.len());
        let is_alive = |uid: &str| {
            pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid) && !status::is_deleting(pod))
        };
        if !self.control.writes.are_satisfied(key, cache_revision, is_alive)
            || !self.job_writes.are_writes_observed(key, self.jobs.revision())
        {
            *action = metrics::RECONCILING;
            return Ok(AWAIT_CACHE);
        }

        let groups = controller_ref::group_by_ownership(&job.metadata, &selector, &pods);
        let wrote = |pod: &PartialPod| self.control.writes.expect_write(key, pod);
        let jobs: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        let finalizer = Some(pod::FINALIZER);
        let owned =
            controller_ref::adopt_and_release_with(&jobs, job, &api, groups, finalizer, wrote).await?;

        let now = self.clock.now();
        let plan = self.plan_with_backoff(key, job, spec, &owned, now);
        if job.status.as_ref() != Some(&plan.status) {
            // The write queues the Job again, and that reconcile acts on it.
            self.write_status(key, &jobs, job, plan.status).await?;
            return Ok(Next::Done);
        }

        *action = metrics::action_label(&plan);
        let wait = plan.requeue_at.and_then(|at| Duration::try_from(at.duration_since(now)).ok());
        let next = wait.map_or(Next::Done, Next::After);
        self.apply_plan(key, job, &plan)
            .await
            .inspect_err(|_| wiring::keep_deadline(&self.queue, key, next))?;
        Ok(next)
    }

    fn plan_with_backoff(
        &self,
        key: &ObjectKey,
        job: &Job,
        spec: &JobSpec,
        pods: &[Arc<PartialPod>],
        now: Timestamp,
    ) -> Plan {
        // The workqueue gives this key to no other worker meanwhile.
        let known = self.backoffs.lock().remove(key).filter(|known| known.job_uid == job.metadata.uid);
        let mut backoff = known.unwrap_or_default().backoff;
        let plan = plan::plan(job, spec, pods, &mut backoff, now);
        self.backoffs.lock().insert(key.clone(), JobBackoff { job_uid: job.metadata.uid.clone(), backoff });
        plan
    }

    fn pods_api(&self, key: &ObjectKey) -> Api<PartialPod> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    /// Removes the finalizer from pods of an earlier Job of this name.
    async fn release_stale_pods(&self, key: &ObjectKey, job: Option<&Job>) -> kube::Result<()> {
        let is_of = |job: &Job, pod: &PartialPod| {
            controller_ref::is_controlled_by(&pod.metadata, job.metadata.uid.as_deref().unwrap_or_default())
        };
        let mut stale = self.tracked.get(&key.to_string());
        stale.retain(|pod| !job.is_some_and(|job| is_of(job, pod)));
        if stale.is_empty() {
            return Ok(());
        }

        // The pods that another controller creates may reach the cache before their Job does.
        let jobs: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        if let Some(live) = jobs.get_opt(&key.name).await? {
            stale.retain(|pod| !is_of(&live, pod));
        }
        self.remove_finalizers(key, &stale).await
    }

    /// Removes the tracking finalizer from pods, concurrently.
    async fn remove_finalizers(&self, key: &ObjectKey, pods: &[Arc<PartialPod>]) -> kube::Result<()> {
        let api = self.pods_api(key);
        let patches = pods.iter().filter(|pod| pod::is_tracked(pod)).map(|pod| async {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            let body = json!({"metadata": {
                "uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [pod::FINALIZER],
            }});
            match api.patch(name, &PatchParams::default(), &Patch::Strategic(body)).await {
                Ok(pod) => self.control.writes.expect_write(key, &pod),
                // Deleted or replaced: the watch will show it.
                Err(error) if api_errors::is_not_found(&error) || api_errors::is_conflict(&error) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        });
        join_all(patches).await.into_iter().collect()
    }

    async fn apply_plan(&self, key: &ObjectKey, job: &Job, plan: &Plan) -> Result<(), Error> {
        let involved_object = reference(job);
        // A pod that cannot lose its finalizer stays uncounted, but keeps no other from starting or stopping.
        let released = self.remove_finalizers(key, &plan.release).await;

        // With its finalizer, a discarded pod would count as failed.
        self.remove_finalizers(key, &plan.discard).await?;
        self.control.delete(key, &involved_object, &plan.discard).await?;
        self.control.delete(key, &involved_object, &plan.delete).await?;

        let pods: Vec<Pod> = plan.create.iter().map(|new| pod::new_pod(job, *new)).collect();
        self.control.create(key, &involved_object, &pods).await?;
        Ok(released?)
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        jobs: &Api<Job>,
        job: &Job,
        status: JobStatus,
    ) -> kube::Result<()> {
        let changed = Job { status: Some(status), ..job.clone() };
        if self.job_writes.write_status(key, jobs, &changed).await? {
            metrics::record_status(job, &changed);
            self.report_status_change(job, &changed);
        }
        Ok(())
    }

    fn report_status_change(&self, before: &Job, after: &Job) {
        let conditions =
            |job: &Job| job.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        let known = conditions(before);
        for condition in conditions(after).iter().filter(|condition| !known.contains(condition)) {
            let reason = condition.reason.as_deref().unwrap_or_default();
            let message = condition.message.as_deref().unwrap_or_default();
            if condition.type_ == "Complete" && conditions::has_too_many_successes(after) {
                let note = "Too many succeeded pods running after completion count reached";
                self.events.event(&reference(after), EventType::Warning, "TooManySucceededPods", note);
            }

            let (kind, reason, note) = match (condition.type_.as_str(), condition.status.as_str()) {
                ("Suspended", "True") => (EventType::Normal, "Suspended", message),
                ("Suspended", _) => (EventType::Normal, "Resumed", message),
                ("Complete", "True") => (EventType::Normal, "Completed", "Job completed"),
                ("Failed", "True") => (EventType::Warning, reason, message),
                _ => continue,
            };
            self.events.event(&reference(after), kind, reason, note);
        }
    }
}
