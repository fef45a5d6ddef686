//! The DaemonSet controller: keeps a pod on every eligible node.
//!
//! Reads DaemonSets, nodes, pods and ControllerRevisions. Creates, deletes, adopts and releases pods, and writes
//! revisions, DaemonSet status and events. Triggered by DaemonSets, their pods and revisions, orphans, relevant node
//! changes, a pod becoming available, and the end of a node's backoff.
//!
//! It does not bind pods: each names its node in its affinity, and the scheduler binds it.

mod backoff;
mod history;
mod plan;
mod pod;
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
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};
use serde_json::json;

use crate::Informers;
use crate::framework::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::framework::controller_ref;
use crate::framework::expectations::{AWAIT_CACHE, Expectations};
use crate::framework::indices::{ByOwner, Selector};
use crate::framework::pod_control::{Error, Failure, PodControl};
use crate::framework::wiring::{self, Cache, Workers};
use crate::workloads::revisions::{History, REVISION_LABEL, RevisionStore, SyncOutcome};
use backoff::FailedPodBackoff;
use plan::{Plan, Snapshot};

const WORKERS: usize = 2;
const COMPONENT: &str = "daemonset-controller";

struct Controller {
    client: kube::Client,
    clock: Clock,
    sets: Informer<DaemonSet>,
    nodes: Informer<Node>,
    pods: Informer<PartialPod>,
    pods_by_owner: ByOwner<PartialPod>,
    control: PodControl,
    revisions: RevisionStore,
    set_writes: Expectations,
    backoffs: FailedPodBackoff,
    statuses: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.daemon_sets);
    wiring::enqueue_owners(&queue, &informers.daemon_sets, &informers.pods, |set| {
        Some(Selector::Full(&set.spec.selector))
    });
    wiring::enqueue_owners(&queue, &informers.daemon_sets, &informers.controller_revisions, |set| {
        Some(Selector::Full(&set.spec.selector))
    });
    enqueue_by_node(&queue, informers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        sets: informers.daemon_sets.clone(),
        nodes: informers.nodes.clone(),
        pods: informers.pods.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        control: PodControl::new(context, COMPONENT),
        revisions: RevisionStore::new(context, informers, REVISION_LABEL),
        set_writes: Expectations::default(),
        backoffs: FailedPodBackoff::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        queue: queue.clone(),
        events: Recorder::new(context, COMPONENT, None),
    });

    let caches: [&dyn Cache; 4] =
        [&informers.daemon_sets, &informers.nodes, &informers.pods, &informers.controller_revisions];
    let workers = Workers { name: "daemonset", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// Queues every DaemonSet when a node changes in a way that affects eligibility.
fn enqueue_by_node(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    let keys = queue.clone();
    let sets = informers.daemon_sets.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        if let (Some(old), Some(new)) = (change.old, change.new)
            && has_same_labels_and_taints(old, new)
        {
            return;
        }

        for set in &sets.list() {
            keys.add(ObjectKey::of(&**set));
        }
    });
}

/// Nothing else about a node decides whether it gets a pod (upstream's `shouldIgnoreNodeUpdate`).
fn has_same_labels_and_taints(old: &Node, new: &Node) -> bool {
    let old_taints = old.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let new_taints = new.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    old.metadata.labels == new.metadata.labels && old_taints == new_taints
}

impl Controller {
    /// Corresponds to upstream's `syncDaemonSet`.
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(set) = self.sets.get(key) else {
            self.control.writes.forget(key);
            self.set_writes.forget(key);
            self.revisions.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };

        let selector = labels::compile(Some(&set.spec.selector))?;
        // A terminating set is left to the garbage collector, which would only have to delete new revisions again.
        if selector.is_empty() || set.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }

        let api = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        self.control.writes.resolve_unknown_writes(key, &api, &selector.to_string(), uid).await?;

        let cache_revision = self.pods.revision();
        let pods = self.pods_by_owner.claimable(&set.metadata, &selector);
        batching::pace(&self.queue, key, pods.len().max(self.nodes.len()));
        if !self.is_fresh(key, cache_revision, &pods) {
            return Ok(AWAIT_CACHE);
        }

        let groups = controller_ref::group_by_ownership(&set.metadata, &selector, &pods);
        let wrote = |pod: &PartialPod| self.control.writes.expect_write(key, pod);
        let sets = Api::namespaced(self.client.clone(), &key.namespace);
        let mut owned = controller_ref::adopt_and_release(&sets, &*set, &api, groups, wrote).await?;
        // Pods on an unreadable node are left alone: the plan would delete them as pods of a deleted node.
        owned.retain(|pod| !self.nodes.is_unreadable(&ObjectKey::new("", pod::node_of(pod))));

        let Some(history) = self.sync_history(key, &set, &selector, &owned).await? else {
            return Ok(Next::Done);
        };
        let hash = crate::workloads::daemon_set::history::hash_of(&history.newest);
        let duplicates = crate::workloads::daemon_set::history::duplicates(&history);
        if self.relabel_pods(key, &owned, &duplicates, hash).await? > 0 {
            return Ok(AWAIT_CACHE);
        }

        let nodes = self.nodes.list();
        let now = self.clock.now();
        let snapshot = Snapshot::new(&set, &nodes, &owned, hash, now);
        let plan = snapshot.plan(|node| self.backoffs.ends_at(&set, node, now).is_some());
        let applied = self.apply_plan(key, &set, hash, &plan).await;

        let collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        let counts = snapshot.status(collisions);
        let delay = self.statuses.remaining_delay(key, applied.is_err() || !plan::can_wait(&set, &counts));
        if delay.is_none() {
            self.write_status(key, &set, counts).await?;
        }

        let next =
            self.next_requeue(&set, &owned, &snapshot, now).or_sooner(delay.map_or(Next::Done, Next::After));
        applied.inspect_err(|_| wiring::keep_deadline(&self.queue, key, next))?;

        if !duplicates.is_empty()
            && let Some(grace) = crate::workloads::daemon_set::history::grace_of_duplicates(&history, now)
        {
            return Ok(next.or_sooner(Next::After(grace)));
        }
        let limit = set.spec.revision_history_limit.unwrap_or(10);
        let obsolete = if duplicates.is_empty() {
            crate::workloads::daemon_set::history::beyond_limit(&history, &owned, limit)
        } else {
            duplicates
        };
        self.revisions.delete(key, &obsolete).await?;
        Ok(next)
    }

    /// Gives the pods of duplicate revisions the current hash, so that they are not replaced. Returns their number.
    async fn relabel_pods(
        &self,
        key: &ObjectKey,
        pods: &[Arc<PartialPod>],
        duplicates: &[Arc<ControllerRevision>],
        hash: &str,
    ) -> kube::Result<usize> {
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        let mut relabelled = 0;
        for pod in pods.iter().filter(|pod| pod::revision_hash(pod) != hash) {
            if duplicates.iter().any(|revision| {
                crate::workloads::daemon_set::history::hash_of(revision) == pod::revision_hash(pod)
            }) {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                let patch = json!({"metadata": {"uid": pod.metadata.uid, "labels": {REVISION_LABEL: hash}}});
                self.control.writes.expect_written(key, &api.merge(name, patch).await?);
                relabelled += 1;
            }
        }
        Ok(relabelled)
    }

    fn is_fresh(&self, key: &ObjectKey, cache_revision: u64, pods: &[Arc<PartialPod>]) -> bool {
        let is_alive = |uid: &str| {
            pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid) && !status::is_deleting(pod))
        };
        self.control.writes.are_satisfied(key, cache_revision, is_alive)
            && self.set_writes.are_writes_observed(key, self.sets.revision())
            && self.revisions.are_writes_observed(key)
    }

    /// Syncs the DaemonSet's revisions; `None` if that must be retried.
    async fn sync_history(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        selector: &LabelSelector,
        pods: &[Arc<PartialPod>],
    ) -> Result<Option<History>, Error> {
        let reported = set.status.clone().unwrap_or_default();
        let collisions = reported.collision_count.unwrap_or(0);

        match self.revisions.sync(key, set, selector, &set.spec.template, pods, collisions).await? {
            SyncOutcome::History(history) => Ok(Some(history)),
            SyncOutcome::NamespaceTerminating => Ok(None),
            SyncOutcome::Collision => {
                let status = DaemonSetStatus { collision_count: Some(collisions + 1), ..reported };
                self.write_status(key, set, status).await?;
                Ok(None)
            }
        }
    }

    async fn apply_plan(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        hash: &str,
        plan: &Plan,
    ) -> Result<(), Failure> {
        let involved_object = reference(set);
        for pod in &plan.terminal {
            let node = pod::node_of(pod);
            let place = format!("{} on node {node}", ObjectKey::of(&**pod));
            if status::phase(pod) == "Failed" {
                self.backoffs.record_failure(set, node, self.clock.now());
                let note = format!("Found failed daemon pod {place}, will try to kill it");
                self.events.event(&involved_object, EventType::Warning, "FailedDaemonPod", note);
            } else {
                let note = format!("Found succeeded daemon pod {place}, will try to delete it");
                self.events.event(&involved_object, EventType::Normal, "SucceededDaemonPod", note);
            }
        }

        // A failed creation does not hold up the deletions, as in upstream's `syncNodes`.
        let new: Vec<Pod> = plan.create.iter().map(|node| pod::new_pod(set, node, hash)).collect();
        let created = self.control.create(key, &involved_object, &new).await;
        let deleted = self.control.delete(key, &involved_object, &plan.delete).await;
        created.and(deleted)
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        status: DaemonSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }

        let changed = DaemonSet { status: Some(status), ..set.clone() };
        let api: Api<DaemonSet> = Api::namespaced(self.client.clone(), &key.namespace);
        self.set_writes.write_status(key, &api, &changed).await?;
        Ok(())
    }

    /// When to requeue: when a pod becomes available, or the first failed-pod backoff ends.
    fn next_requeue(
        &self,
        set: &DaemonSet,
        pods: &[Arc<PartialPod>],
        snapshot: &Snapshot<'_>,
        now: Timestamp,
    ) -> Next {
        let failed = pods.iter().filter(|pod| status::phase(pod) == "Failed" && !status::is_deleting(pod));
        let backoff_end = failed.filter_map(|pod| self.backoffs.ends_at(set, pod::node_of(pod), now)).min();

        let at = [backoff_end, snapshot.next_available()].into_iter().flatten().min();
        let wait = at.and_then(|at| Duration::try_from(at.duration_since(now)).ok());
        wait.map_or(Next::Done, Next::After)
    }
}
