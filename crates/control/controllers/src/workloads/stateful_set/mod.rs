//! The StatefulSet controller.
//!
//! Reads StatefulSets, pods, ControllerRevisions and PVCs. Creates, deletes, adopts and releases pods; creates PVCs and
//! sets their owners; writes revisions, status and events. Triggered by StatefulSets, their pods and revisions, orphans,
//! the deletion of their PVCs, and a pod becoming available.
//!
//! A name is reused only after its pod object is deleted, so a terminating pod on an unreachable node is not replaced.
//! Pod GC force-deletes it if the node is out of service.

pub mod forecast;
mod identity;
mod plan;
mod retention;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use api_machinery::selector::{LabelSelector, SelectorError};
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, PostParams};
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};
use serde_json::json;
use small_code::CollectBTree;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::framework::controller_ref::{self, AdoptionError};
use crate::framework::expectations::{AWAIT_CACHE, Expectations};
use crate::framework::indices::{ByOwner, Selector};
use crate::framework::wiring::{self, Cache, Workers};
use crate::workloads::revisions::{self, History, RevisionStore, SyncOutcome};
use plan::{Action, Revisions};
use retention::Replica;

const WORKERS: usize = 4;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{}", api_errors::message(.0))]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Adopt(#[from] AdoptionError),
    #[error("spec.selector: {0}")]
    Selector(#[from] SelectorError),
    #[error("ControllerRevision {0} has no valid pod template")]
    Revision(String),
    #[error("pvc {0} is being deleted")]
    PvcTerminating(String),
    #[error("failed to create PVC {name}: {}", api_errors::message(.source))]
    PvcNotCreated { name: String, source: kube::Error },
}

struct Controller {
    client: kube::Client,
    clock: Clock,
    sets: Informer<StatefulSet>,
    pods: Informer<PartialPod>,
    claims: Informer<PersistentVolumeClaim>,
    pods_by_owner: ByOwner<PartialPod>,
    revisions: RevisionStore,
    pod_writes: Expectations,
    set_writes: Expectations,
    claim_writes: Expectations,
    statuses: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.stateful_sets);
    wiring::enqueue_owners(&queue, &informers.stateful_sets, &informers.pods, |set| {
        Some(Selector::Full(&set.spec.selector))
    });
    wiring::enqueue_owners(&queue, &informers.stateful_sets, &informers.controller_revisions, |set| {
        Some(Selector::Full(&set.spec.selector))
    });
    enqueue_by_pvc(queue.clone(), informers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        sets: informers.stateful_sets.clone(),
        pods: informers.pods.clone(),
        claims: informers.persistent_volume_claims.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        revisions: RevisionStore::new(context, informers, "controller.kubernetes.io/hash"),
        pod_writes: Expectations::default(),
        set_writes: Expectations::default(),
        claim_writes: Expectations::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        queue: queue.clone(),
        events: Recorder::new(context, "statefulset-controller", None),
    });

    let caches: [&dyn Cache; 4] = [
        &informers.stateful_sets,
        &informers.pods,
        &informers.controller_revisions,
        &informers.persistent_volume_claims,
    ];
    let workers = Workers { name: "statefulset", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// A pod may wait for its old PVC to be deleted, or to lose the owner reference that would get it garbage-collected.
fn enqueue_by_pvc(queue: WorkQueue<ObjectKey>, informers: &Informers) {
    let sets = informers.stateful_sets.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        let Some(old) = change.old else { return };
        if change.new.is_some_and(|new| new.metadata.owner_references == old.metadata.owner_references) {
            return;
        }

        let pvc = ObjectKey::of(&**old);
        for name in identity::possible_sets(&pvc.name) {
            let key = ObjectKey::new(&pvc.namespace, name);
            if sets.get(&key).is_some() {
                queue.add(key);
            }
        }
    });
}

impl Controller {
    /// Corresponds to upstream's `UpdateStatefulSet`.
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(set) = self.sets.get(key) else {
            self.pod_writes.forget(key);
            self.set_writes.forget(key);
            self.claim_writes.forget(key);
            self.revisions.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };

        let selector = labels::compile(Some(&set.spec.selector))?;
        if selector.is_empty() {
            return Ok(Next::Done);
        }

        let api = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        self.pod_writes.resolve_unknown_writes(key, &api, &selector.to_string(), uid).await?;

        let cache_revision = self.pods.revision();
        let pods = self.pods_by_owner.claimable(&set.metadata, &selector);
        batching::pace(&self.queue, key, pods.len());
        if !self.is_fresh(key, cache_revision, &pods) {
            return Ok(AWAIT_CACHE);
        }

        let groups = plan::group_pods(&set, &selector, &pods);
        let wrote = |pod: &PartialPod| self.pod_writes.expect_write(key, pod);
        let owned =
            controller_ref::adopt_and_release(&self.sets_api(key), &*set, &api, groups, wrote).await?;
        if set.metadata.deletion_timestamp.is_some() {
            return self.report_terminating(key, &set, &owned).await;
        }

        let Some((history, names)) = self.sync_history(key, &set, &selector, &owned).await? else {
            return Ok(Next::Done);
        };
        let plan = plan::plan(&set, &names, &owned, self.clock.now());
        let done = self.act_in_order(key, &set, &history, plan.actions).await;

        let delay = self.statuses.remaining_delay(key, done.is_err() || !plan::can_wait(&set, &plan.status));
        if delay.is_none() {
            self.write_status(key, &set, plan.status).await?;
        }

        // A pod may have become available during the writes above.
        let wait = plan
            .requeue_at
            .map(|at| Duration::try_from(at.duration_since(self.clock.now())).unwrap_or_default());
        let next = wait.into_iter().chain(delay).min().map_or(Next::Done, Next::After);

        let mut used: BTreeSet<String> =
            owned.iter().map(|pod| identity::revision(pod).to_owned()).collect_btree();
        used.extend([names.current, names.update]);
        let limit = set.spec.revision_history_limit.unwrap_or(10);
        // Also after a failure: a set that is stuck, and edited again and again, must keep to its limit.
        let truncated =
            self.revisions.delete(key, &revisions::beyond_history_limit(&history.all, &used, limit)).await;

        done.inspect_err(|_| wiring::keep_deadline(&self.queue, key, next))?;
        truncated?;
        Ok(next)
    }

    /// Carries out the actions up to the first that fails, and the rest of that one's batch.
    async fn act_in_order(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        history: &History,
        actions: Vec<Action>,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        let mut failed_batch = None;
        for action in actions {
            let batch = plan::batch_of(set, &action);
            if result.is_err() && (batch.is_none() || batch != failed_batch) {
                break;
            }

            if let Err(error) = self.apply_action(key, set, history, action).await {
                result = Err(error);
                failed_batch = batch;
            }
        }
        result
    }

    /// A terminating set only counts its pods, by the revisions that it last reported.
    async fn report_terminating(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        pods: &[Arc<PartialPod>],
    ) -> Result<Next, Error> {
        let reported = set.status.clone().unwrap_or_default();
        let (Some(current), Some(update)) = (reported.current_revision, reported.update_revision) else {
            return Ok(Next::Done);
        };

        let names = Revisions { current, update, collisions: reported.collision_count.unwrap_or(0) };
        self.write_status(key, set, plan::plan(set, &names, pods, self.clock.now()).status).await?;
        Ok(Next::Done)
    }

    fn sets_api(&self, key: &ObjectKey) -> Api<StatefulSet> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    fn is_fresh(&self, key: &ObjectKey, cache_revision: u64, pods: &[Arc<PartialPod>]) -> bool {
        let is_alive = |uid: &str| {
            pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid) && !status::is_deleting(pod))
        };
        self.pod_writes.are_satisfied(key, cache_revision, is_alive)
            && self.set_writes.are_writes_observed(key, self.sets.revision())
            && self.revisions.are_writes_observed(key)
            && self.claim_writes.are_writes_observed(key, self.claims.revision())
    }

    /// Syncs the StatefulSet's revisions; `None` if that must be retried.
    async fn sync_history(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        selector: &LabelSelector,
        pods: &[Arc<PartialPod>],
    ) -> Result<Option<(History, Revisions)>, Error> {
        let reported = set.status.clone().unwrap_or_default();
        let collisions = reported.collision_count.unwrap_or(0);
        let history =
            match self.revisions.sync(key, set, selector, &set.spec.template, pods, collisions).await? {
                SyncOutcome::History(history) => history,
                SyncOutcome::NamespaceTerminating => return Ok(None),
                SyncOutcome::Collision => {
                    let status = StatefulSetStatus { collision_count: Some(collisions + 1), ..reported };
                    self.write_status(key, set, status).await?;
                    return Ok(None);
                }
            };

        let update = revisions::name(&history.newest).to_owned();
        let current = match reported.current_revision {
            Some(current) if history.all.iter().any(|revision| revisions::name(revision) == current) => {
                current
            }
            // A new set has no current revision yet (upstream's `getStatefulSetRevisions`).
            _ => update.clone(),
        };
        Ok(Some((history, Revisions { current, update, collisions })))
    }

    async fn apply_action(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        history: &History,
        action: Action,
    ) -> Result<(), Error> {
        match action {
            Action::CreatePod { ordinal, revision } => {
                self.create_pod(key, set, history, ordinal, &revision).await
            }
            Action::DeletePod(pod) => self.delete_pod(key, set, &pod).await,
            Action::RestoreLabels { ordinal, pod } => self.restore_labels(key, set, ordinal, &pod).await,
            Action::EnsureClaims { ordinal, pod } => {
                let replica = Replica { set, ordinal, pod: Some(&pod), condemned: false };
                // A pod that runs has its volumes. An empty PVC of the same name would pass for its data.
                if status::phase(&pod) == "Pending" {
                    self.create_missing_pvcs(key, replica).await?;
                }
                self.apply_retention_policy(key, replica).await
            }
            Action::CondemnClaims { ordinal, pod } => {
                self.apply_retention_policy(key, Replica { set, ordinal, pod: Some(&pod), condemned: true })
                    .await
            }
        }
    }

    async fn create_pod(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        history: &History,
        ordinal: i32,
        revision: &str,
    ) -> Result<(), Error> {
        let replica = Replica { set, ordinal, pod: None, condemned: false };
        let existing_pvcs = self.existing_pvcs(replica);
        // Not an error, so that the other pods of a parallel set go on. The PVC's deletion queues the set again.
        if existing_pvcs.iter().any(|pvc| replica.is_scaled_away(pvc)) {
            return Ok(());
        }

        let pod_name = identity::pod_name(set, ordinal);
        let pvcs_ready = match existing_pvcs.iter().find(|pvc| pvc.metadata.deletion_timestamp.is_some()) {
            Some(pvc) => Err(Error::PvcTerminating(pvc.metadata.name.clone().unwrap_or_default())),
            None => self.create_missing_pvcs(key, replica).await,
        };
        if pvcs_ready.is_err() {
            return self.record_pod_event(set, "Create", &pod_name, pvcs_ready);
        }

        let template = if revision == revisions::name(&history.newest) {
            Some(set.spec.template.clone())
        } else {
            let stored = history.all.iter().find(|stored| revisions::name(stored) == revision);
            stored.and_then(|stored| revisions::template(stored))
        };
        let template = template.ok_or_else(|| Error::Revision(revision.to_owned()))?;
        let pod = identity::new_pod(set, &template, revision, ordinal);

        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        match self.pod_writes.create(key, &api, &pod).await {
            Err(error) if api_errors::is_namespace_terminating(&error) => Ok(()),
            // Usually the terminating pod of an earlier set of this name, which is no cause for a warning.
            Err(error) if api_errors::is_already_exists(&error) => Err(error.into()),
            created => {
                // Only now is it certain that no pod of another owner has this name, and with it the PVCs.
                self.apply_retention_policy(key, replica).await?;
                self.record_pod_event(set, "Create", &pod_name, created.map(drop).map_err(Error::from))
            }
        }
    }

    async fn delete_pod(&self, key: &ObjectKey, set: &StatefulSet, pod: &PartialPod) -> Result<(), Error> {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        match self.pod_writes.delete(key, &api, pod, DeleteParams::default()).await {
            // The pod was replaced: the cache will show it.
            Err(error) if api_errors::is_conflict(&error) => Ok(()),
            deleted => self.record_pod_event(set, "Delete", name, deleted.map_err(Error::from)),
        }
    }

    async fn restore_labels(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        ordinal: i32,
        pod: &PartialPod,
    ) -> Result<(), Error> {
        let name = identity::pod_name(set, ordinal);
        let labels = json!({identity::POD_NAME: name, identity::POD_INDEX: ordinal.to_string()});
        let patch = json!({"metadata": {"uid": pod.metadata.uid, "labels": labels}});

        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        let patched =
            api.merge(&name, patch).await.map(|written| self.pod_writes.expect_written(key, &written));
        self.record_pod_event(set, "Update", &name, patched.map_err(Error::from))
    }

    fn existing_pvcs(&self, replica: Replica<'_>) -> Vec<Arc<PersistentVolumeClaim>> {
        let wanted = identity::pvcs_of(replica.set, replica.ordinal);
        wanted.iter().filter_map(|claim| self.claims.get(&ObjectKey::of(&claim.object))).collect()
    }

    async fn create_missing_pvcs(&self, key: &ObjectKey, replica: Replica<'_>) -> Result<(), Error> {
        let Replica { set, ordinal, .. } = replica;
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        for claim in identity::pvcs_of(set, ordinal) {
            let mut pvc = claim.object;
            let pvc_key = ObjectKey::of(&pvc);
            if self.claims.get(&pvc_key).is_some() {
                continue;
            }

            if let Some(owners) = replica.desired_owners(&pvc) {
                pvc.metadata.owner_references = Some(owners);
            }

            let name = pvc_key.name;
            let pod = format!("Pod {} in StatefulSet {}", identity::pod_name(set, ordinal), key.name);
            match api.create(&PostParams::default(), &pvc).await {
                Ok(created) => {
                    self.claim_writes.expect_write(key, &created);
                    let note = format!("create Claim {name} {pod} success");
                    self.events.event(&reference(set), EventType::Normal, "SuccessfulCreate", note);
                }
                Err(error) if api_errors::is_already_exists(&error) => {}
                Err(source) => {
                    let note = format!(
                        "create Claim {name} for {pod} failed error: {}",
                        api_errors::message(&source)
                    );
                    self.events.event(&reference(set), EventType::Warning, "FailedCreate", note);
                    return Err(Error::PvcNotCreated { name, source });
                }
            }
        }
        Ok(())
    }

    async fn apply_retention_policy(&self, key: &ObjectKey, replica: Replica<'_>) -> Result<(), Error> {
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        for pvc in self.existing_pvcs(replica) {
            let name = pvc.metadata.name.as_deref().unwrap_or_default();
            let is_starting = replica.pod.is_none_or(|pod| status::phase(pod) == "Pending");
            if is_starting && replica.has_foreign_controller(&pvc) {
                let note = format!(
                    "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a managing controller, \
                     the retention policy is ignored for this claim"
                );
                self.events.event(&reference(replica.set), EventType::Warning, "ConflictingController", note);
            }

            if let Some(owners) = replica.desired_owners(&pvc) {
                let mut changed = (*pvc).clone();
                changed.metadata.owner_references = Some(owners);
                let written = api.replace(name, &PostParams::default(), &changed).await?;
                self.claim_writes.expect_write(key, &written);
            }
        }
        Ok(())
    }

    /// Records the result of a `Create`, `Update` or `Delete` of a pod, and passes it on.
    fn record_pod_event(
        &self,
        set: &StatefulSet,
        verb: &str,
        pod: &str,
        result: Result<(), Error>,
    ) -> Result<(), Error> {
        let involved_object = reference(set);
        let what = format!("{} Pod {pod} in StatefulSet {}", verb.to_ascii_lowercase(), identity::name(set));

        match &result {
            Ok(()) => {
                self.events.event(
                    &involved_object,
                    EventType::Normal,
                    &format!("Successful{verb}"),
                    format!("{what} successful"),
                );
            }
            Err(error) => {
                let note = format!("{what} failed error: {error}");
                self.events.event(&involved_object, EventType::Warning, &format!("Failed{verb}"), note);
            }
        }
        result
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        status: StatefulSetStatus,
    ) -> Result<(), Error> {
        if !plan::status_differs(set.status.as_ref(), &status) {
            return Ok(());
        }

        let changed = StatefulSet { status: Some(status), ..set.clone() };
        self.set_writes.write_status(key, &self.sets_api(key), &changed).await?;
        Ok(())
    }
}
