//! The TTL-after-finished controller: deletes finished Jobs and their pods after `ttlSecondsAfterFinished`.
//!
//! Each deletion has UID and resourceVersion preconditions. Triggered by Jobs and by their expiry.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use kube::api::{DeleteParams, Preconditions, PropagationPolicy};

use crate::Informers;
use crate::framework::finalizers;
use crate::framework::wiring::{self, Cache, Workers};
use crate::workloads::job;

const WORKERS: usize = 2;

struct Controller {
    client: kube::Client,
    clock: Clock,
    jobs: Informer<Job>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.jobs);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        jobs: informers.jobs.clone(),
    });

    let caches: [&dyn Cache; 1] = [&informers.jobs];
    let workers = Workers { name: "ttl-after-finished", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// When a Job is to be deleted; `None` if it has not finished, has no TTL, or is being deleted already.
fn expires_at(job: &Job) -> Option<Timestamp> {
    if job.metadata.deletion_timestamp.is_some() {
        return None;
    }

    let seconds = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let finished = job::finished(job)?.last_transition_time.as_ref()?.0;
    finished.checked_add(SignedDuration::from_secs(i64::from(seconds))).ok()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(job) = self.jobs.get(key) else { return Ok(Next::Done) };
        let Some(due) = expires_at(&job) else { return Ok(Next::Done) };
        if let Ok(wait) = Duration::try_from(due.duration_since(self.clock.now()))
            && !wait.is_zero()
        {
            return Ok(Next::After(wait));
        }

        // The TTL may have been extended since the Job was cached.
        let preconditions = Preconditions {
            uid: job.metadata.uid.clone(),
            resource_version: job.metadata.resource_version.clone(),
        };
        let parameters = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Foreground),
            preconditions: Some(preconditions),
            ..DeleteParams::default()
        };

        let api: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        finalizers::next_after_write(api.delete(&key.name, &parameters).await)
    }
}
