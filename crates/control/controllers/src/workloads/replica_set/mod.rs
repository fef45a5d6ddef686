//! The ReplicaSet and ReplicationController controllers.
//!
//! Read those objects and pods. Create, delete, adopt and release pods, and write status and events. Triggered by the
//! sets, their pods, orphan pods, and a pod becoming available. A reconcile waits for the expectations of the previous
//! one, including writes whose response was lost, so no pod is created or deleted twice.

mod plan;
mod set;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::reference;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use k8s_openapi::api::core::v1::ReplicationController;
use pod_rules::labels;
use pod_rules::partial::PartialPod;

use crate::Informers;
use crate::framework::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::framework::controller_ref;
use crate::framework::expectations::Expectations;
use crate::framework::indices::ByOwner;
use crate::framework::pod_control::{Error, Failure, PodControl};
use crate::framework::wiring::{self, Cache, Workers};
use plan::Scale;
use set::Set;

pub(crate) use plan::{BURST, Restarts, phase_rank, sidecar_statuses};

const WORKERS: usize = 4;
/// The requeue while waiting for expectations. The awaited revision of a pod may be one that queues no set.
const AWAIT_CACHE: Next = Next::After(Duration::from_secs(1));

struct Controller<K> {
    client: kube::Client,
    clock: Clock,
    sets: Informer<K>,
    pods: Informer<PartialPod>,
    pods_by_owner: ByOwner<PartialPod>,
    sets_by_owner: ByOwner<K>,
    control: PodControl,
    set_writes: Expectations,
    statuses: Batching,
    queue: WorkQueue<ObjectKey>,
}

/// Starts the controller of ReplicaSets on tasks of the context.
pub fn start(context: &Context, informers: &Informers) {
    let sets = &informers.replica_sets;
    let by_owner = &informers.replica_sets_by_owner;
    start_kind::<ReplicaSet>(context, informers, sets, by_owner);
}

/// Starts the controller of ReplicationControllers on tasks of the context.
pub fn start_replication(context: &Context, informers: &Informers) {
    let sets = &informers.replication_controllers;
    let by_owner = &informers.replication_controllers_by_owner;
    start_kind::<ReplicationController>(context, informers, sets, by_owner);
}

fn start_kind<K: Set>(
    context: &Context,
    informers: &Informers,
    sets: &Informer<K>,
    sets_by_owner: &ByOwner<K>,
) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, sets);
    wiring::enqueue_owners_if(&queue, sets, &informers.pods, K::selector, plan::pod_change_matters);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        sets: sets.clone(),
        pods: informers.pods.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        sets_by_owner: sets_by_owner.clone(),
        control: PodControl::new(context, K::EVENT_SOURCE),
        set_writes: Expectations::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        queue: queue.clone(),
    });

    let caches: [&dyn Cache; 2] = [sets, &informers.pods];
    let workers = Workers { name: K::CONTROLLER_NAME, queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl<K: Set> Controller<K> {
    /// Corresponds to upstream's `syncReplicaSet`.
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(stored) = self.sets.get(key) else {
            self.control.writes.forget(key);
            self.set_writes.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };

        let set = stored.view();
        let selector = labels::compile(Some(&set.spec.selector))?;
        let pods_api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        self.control.writes.resolve_unknown_writes(key, &pods_api, &selector.to_string(), uid).await?;

        // The revision is read before the pods, so that they are at least as new as it claims.
        let cache_revision = self.pods.revision();
        let pods = self.pods_by_owner.claimable(&set.metadata, &selector);
        batching::pace(&self.queue, key, pods.len());
        let is_alive = |uid: &str| {
            pods.iter()
                .any(|pod| pod.metadata.uid.as_deref() == Some(uid) && pod_rules::status::is_active(pod))
        };
        if !self.control.writes.are_satisfied(key, cache_revision, is_alive)
            || !self.set_writes.are_writes_observed(key, self.sets.revision())
        {
            return Ok(AWAIT_CACHE);
        }

        let groups = plan::group_pods(&set, &selector, &pods);
        let sets = Api::namespaced(self.client.clone(), &key.namespace);
        let wrote = |pod: &PartialPod| self.control.writes.expect_write(key, pod);
        let owned = controller_ref::adopt_and_release(&sets, &*stored, &pods_api, groups, wrote).await?;

        // A failure is returned only after the status has reported it as `ReplicaFailure`.
        let mut scale = plan::scale(&set, owned.clone(), || self.related_pods(&set), self.clock.now());
        let mut after_backoff = Next::Done;
        if matches!(scale, Scale::Create(_))
            && let Some(backoff) = plan::rejection_backoff(&set, &pods, self.clock.now())
        {
            scale = Scale::Nothing;
            after_backoff = Next::After(backoff.unsigned_abs());
        }
        let scaled = self.scale(key, &stored, scale).await;

        let terminating = plan::count_terminating(&set, &selector, &pods);
        let now = self.clock.now();
        let mut status = plan::status_of(&set, &owned, terminating, scaled.as_ref().err(), now);
        if !K::COUNTS_TERMINATING {
            status.terminating_replicas = None;
        }
        let next = self.write_status(key, &stored, status, scaled.is_err()).await?;

        let wait = plan::until_available(&set, &owned, now).and_then(|wait| Duration::try_from(wait).ok());
        let next = wait.map_or(Next::Done, Next::After).or_sooner(next).or_sooner(after_backoff);
        scaled.inspect_err(|_| wiring::keep_deadline(&self.queue, key, next))?;
        Ok(next)
    }

    /// The pods of every set that has the same controller, this one's included. As upstream, a set without a controller
    /// has none, and so does not rank its pods by node.
    fn related_pods(&self, set: &ReplicaSet) -> Vec<Arc<PartialPod>> {
        let Some(owner) = controller_ref::controller_of(&set.metadata) else { return Vec::new() };
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        let siblings = self.sets_by_owner.controlled_by(namespace, &owner.uid);
        let uids = siblings.iter().filter_map(|sibling| sibling.meta().uid.as_deref());
        uids.flat_map(|uid| self.pods_by_owner.controlled_by(namespace, uid)).collect()
    }

    async fn scale(&self, key: &ObjectKey, set: &K, scale: Scale) -> Result<(), Failure> {
        let involved_object = reference(set);
        match scale {
            Scale::Nothing => Ok(()),
            Scale::Create(count) => {
                let pod = plan::new_pod(&set.view(), controller_ref::owner_reference(set));
                self.control.create_replicas(key, &involved_object, &pod, count).await
            }
            Scale::Delete(victims) => self.control.delete(key, &involved_object, &victims).await,
        }
    }

    /// Writes a changed status, or returns when it is due.
    async fn write_status(
        &self,
        key: &ObjectKey,
        set: &K,
        status: ReplicaSetStatus,
        failed: bool,
    ) -> Result<Next, Error> {
        let view = set.view();
        if !plan::status_differs(view.status.as_ref(), &status) {
            self.statuses.forget(key);
            return Ok(Next::Done);
        }
        if let Some(wait) = self.statuses.remaining_delay(key, failed || plan::is_urgent(&view, &status)) {
            return Ok(Next::After(wait));
        }

        let api: Api<K> = Api::namespaced(self.client.clone(), &key.namespace);
        self.set_writes.write_status(key, &api, &set.with_status(status)).await?;
        Ok(Next::Done)
    }
}
