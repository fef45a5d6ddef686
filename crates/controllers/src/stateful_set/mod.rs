//! The StatefulSet controller.
//!
//! Reads StatefulSets, pods, ControllerRevisions and PVCs. Creates, deletes, adopts and releases pods; creates PVCs and
//! sets their owners; writes revisions, status and events. Triggered by StatefulSets, their pods, orphan pods, the
//! deletion of their PVCs, and a pod becoming available.
//!
//! A name is reused only after its pod object is deleted, so a terminating pod on an unreachable node is not replaced.
//! Pod GC force-deletes it if the node is out of service.

mod identity;
mod plan;
mod retention;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::selector::{LabelSelector, SelectorError};
use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::{Change, Informer};
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, PostParams};
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};

use crate::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::controller_ref::{self, CannotAdopt};
use crate::expectations::{AWAIT_CACHE, Expectations};
use crate::indices::{ByOwner, Selector};
use crate::revisions::{self, History, RevisionStore, Synced};
use crate::wiring::{self, Cache};
use crate::{Informers, api_errors};
use plan::{Action, Revisions};
use retention::Replica;

const WORKERS: usize = 4;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Adopt(#[from] CannotAdopt),
    #[error("spec.selector: {0}")]
    Selector(#[from] SelectorError),
    #[error("ControllerRevision {0} has no valid pod template")]
    Revision(String),
    #[error("pvc {0} is being deleted")]
    PvcGoingAway(String),
}

struct Controller {
    client: kube::Client,
    clock: Clock,
    sets: Informer<StatefulSet>,
    pods: Informer<PartialPod>,
    claims: Informer<PersistentVolumeClaim>,
    pods_by_owner: ByOwner<PartialPod>,
    archive: RevisionStore,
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
    // A pod that waits for its old PVC to be deleted is created as soon as it is.
    let (sets, keys) = (informers.stateful_sets.clone(), queue.clone());
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        let Change { old: Some(pvc), new: None } = change else { return };
        let namespace = pvc.metadata.namespace.as_deref().unwrap_or_default();
        let candidates = identity::possible_sets(pvc.metadata.name.as_deref().unwrap_or_default());
        let candidates = candidates.map(|name| ObjectKey::new(namespace.to_owned(), name.to_owned()));
        candidates.filter(|key| sets.get(key).is_some()).for_each(|key| keys.add(key));
    });
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        sets: informers.stateful_sets.clone(),
        pods: informers.pods.clone(),
        claims: informers.persistent_volume_claims.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        archive: RevisionStore::new(context, informers, "controller.kubernetes.io/hash"),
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
    wiring::run(context, ("statefulset", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(set) = self.sets.get(key) else {
            let all = [&self.pod_writes, &self.set_writes, &self.claim_writes];
            all.into_iter().for_each(|writes| writes.forget(key));
            self.archive.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };
        let selector = labels::compile(Some(&set.spec.selector))?;
        if selector.is_empty() {
            return Ok(Next::Done);
        }
        let api = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        self.pod_writes.resolve(key, &api, &selector.to_string(), uid).await?;
        let seen = self.pods.revision();
        let pods = self.pods_by_owner.claimable(&set.metadata, &selector);
        batching::pace(&self.queue, key, pods.len());
        if !self.is_fresh(key, seen, &pods) {
            return Ok(AWAIT_CACHE);
        }
        let member = |pod: &&Arc<PartialPod>| {
            identity::ordinal(&set, pod.metadata.name.as_deref().unwrap_or_default()).is_some()
        };
        let claims = controller_ref::sort(&set.metadata, &selector, pods.iter().filter(member));
        let wrote = |pod: &PartialPod| self.pod_writes.wrote(key, pod);
        let owned = controller_ref::settle(&self.sets_api(key), &*set, &api, claims, wrote).await?;
        let Some((history, names)) = self.history(key, &set, &selector).await? else { return Ok(Next::Done) };
        let plan = plan::plan(&set, &names, &owned, self.clock.now());
        let mut done = Ok(());
        for action in plan.actions {
            if let Err(error) = self.act(key, &set, &history, action).await {
                done = Err(error);
                break;
            }
        }
        let delay = self.statuses.wait(key, done.is_err() || !plan::can_wait(&set, &plan.status));
        if delay.is_none() {
            self.write_status(key, &set, plan.status).await?;
        }
        done?;
        let mut used: BTreeSet<String> = owned.iter().map(|pod| identity::revision(pod).to_owned()).collect();
        used.extend([names.current, names.update]);
        let limit = set.spec.revision_history_limit.unwrap_or(10);
        self.archive.prune(key, &history, &used, limit).await?;
        let wait = plan.wake.and_then(|at| Duration::try_from(at.duration_since(self.clock.now())).ok());
        Ok(wait.into_iter().chain(delay).min().map_or(Next::Done, Next::After))
    }

    fn sets_api(&self, key: &ObjectKey) -> Api<StatefulSet> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    fn is_fresh(&self, key: &ObjectKey, seen: u64, pods: &[Arc<PartialPod>]) -> bool {
        let alive = |uid: &str| {
            pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid) && !status::is_deleting(pod))
        };
        self.pod_writes.met(key, seen, alive)
            && self.set_writes.met(key, self.sets.revision(), |_| false)
            && self.archive.met(key)
            && self.claim_writes.met(key, self.claims.revision(), |_| false)
    }

    /// Syncs the StatefulSet's revisions; `None` if that must be retried.
    async fn history(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        selector: &LabelSelector,
    ) -> Result<Option<(History, Revisions)>, Error> {
        let reported = set.status.clone().unwrap_or_default();
        let collisions = reported.collision_count.unwrap_or(0);
        let kept = self.archive.keep(key, set, selector, &set.spec.template, collisions).await?;
        let history = match kept {
            Synced::History(history) => history,
            Synced::Ending => return Ok(None),
            Synced::Collision => {
                let status = StatefulSetStatus { collision_count: Some(collisions + 1), ..reported };
                self.write_status(key, set, status).await?;
                return Ok(None);
            }
        };
        let name = |revision: &ControllerRevision| revision.metadata.name.clone().unwrap_or_default();
        let update = name(&history.newest);
        let known = |current: &String| history.all.iter().any(|revision| name(revision) == *current);
        let current = reported.current_revision.filter(known).unwrap_or_else(|| update.clone());
        Ok(Some((history, Revisions { current, update, collisions })))
    }

    async fn act(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        history: &History,
        action: Action,
    ) -> Result<(), Error> {
        match action {
            Action::Create(ordinal, revision) => self.create(key, set, history, ordinal, &revision).await,
            Action::Keep(ordinal, pod) => {
                self.sync_pvcs(key, Replica { set, ordinal, pod: Some(&pod), condemned: false }).await
            }
            Action::Delete(pod) => self.delete(key, set, &pod).await,
            Action::Condemn(ordinal, pod) => {
                self.sync_pvcs(key, Replica { set, ordinal, pod: Some(&pod), condemned: true }).await
            }
        }
    }

    async fn create(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        history: &History,
        ordinal: i32,
        revision: &str,
    ) -> Result<(), Error> {
        self.sync_pvcs(key, Replica { set, ordinal, pod: None, condemned: false }).await?;
        let held = history.all.iter().find(|one| one.metadata.name.as_deref() == Some(revision));
        let template = if Some(revision) == history.newest.metadata.name.as_deref() {
            Some(set.spec.template.clone())
        } else {
            held.and_then(|held| revisions::template(held))
        };
        let template = template.ok_or_else(|| Error::Revision(revision.to_owned()))?;
        let pod = identity::pod(set, &template, revision, ordinal);
        let name = pod.metadata.name.clone().unwrap_or_default();
        let what = format!("create Pod {name} in StatefulSet {}", identity::name(set));
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        match self.pod_writes.create(key, &api, &pod).await {
            Ok(_) => {
                self.report(set, "SuccessfulCreate", format!("{what} successful"));
                Ok(())
            }
            Err(error) if api_errors::namespace_terminates(&error) => Ok(()),
            // Another pod may have the name.
            Err(error) => {
                self.warn(
                    set,
                    "FailedCreate",
                    format!("{what} failed error: {}", api_errors::message(&error)),
                );
                Err(error.into())
            }
        }
    }

    async fn delete(&self, key: &ObjectKey, set: &StatefulSet, pod: &PartialPod) -> Result<(), Error> {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let what = format!("delete Pod {name} in StatefulSet {}", identity::name(set));
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        match self.pod_writes.delete(key, &api, pod, DeleteParams::default()).await {
            Ok(()) => {
                self.report(set, "SuccessfulDelete", format!("{what} successful"));
                Ok(())
            }
            // The pod was replaced: the cache will show it.
            Err(error) if api_errors::is_conflict(&error) => Ok(()),
            Err(error) => {
                self.warn(
                    set,
                    "FailedDelete",
                    format!("{what} failed error: {}", api_errors::message(&error)),
                );
                Err(error.into())
            }
        }
    }

    /// Creates the missing PVCs of a replica, and applies the retention policy to those that exist.
    async fn sync_pvcs(&self, key: &ObjectKey, replica: Replica<'_>) -> Result<(), Error> {
        let Replica { set, ordinal, .. } = replica;
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        for claim in identity::claims(set, ordinal) {
            let mut wanted = claim.object;
            let name = wanted.metadata.name.clone().unwrap_or_default();
            let Some(known) = self.claims.get(&ObjectKey::new(key.namespace.clone(), name.clone())) else {
                if replica.condemned {
                    continue;
                }
                wanted.metadata.owner_references = replica.owners(&wanted);
                match api.create(&PostParams::default(), &wanted).await {
                    Ok(created) => {
                        self.claim_writes.wrote(key, &created);
                        let (pod, set_name) =
                            (format!("{}-{ordinal}", identity::name(set)), identity::name(set));
                        let note = format!("create Claim {name} Pod {pod} in StatefulSet {set_name} success");
                        self.report(set, "SuccessfulCreate", note);
                    }
                    Err(error) if api_errors::is_already_exists(&error) => {}
                    Err(error) => return Err(error.into()),
                }
                continue;
            };
            if replica.pod.is_none() && replica.is_going_away(&known) {
                let error = Error::PvcGoingAway(name);
                self.warn(set, "FailedCreate", format!("cannot create Pod {}-{ordinal}: {error}", key.name));
                return Err(error);
            }
            if replica.pod.is_none() && replica.has_foreign_controller(&known) {
                let note = format!(
                    "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a managing controller, \
                     the retention policy is ignored for this claim"
                );
                self.warn(set, "ConflictingController", note);
            }
            if let Some(owners) = replica.owners(&known) {
                let mut changed = (*known).clone();
                changed.metadata.owner_references = Some(owners);
                let written = api.replace(&name, &PostParams::default(), &changed).await?;
                self.claim_writes.wrote(key, &written);
            }
        }
        Ok(())
    }

    fn report(&self, set: &StatefulSet, reason: &str, note: String) {
        self.events.event(&reference(set), EventType::Normal, reason, note);
    }

    fn warn(&self, set: &StatefulSet, reason: &str, note: String) {
        self.events.event(&reference(set), EventType::Warning, reason, note);
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        status: StatefulSetStatus,
    ) -> Result<(), Error> {
        if !plan::differs(set.status.as_ref(), &status) {
            return Ok(());
        }
        let changed = StatefulSet { status: Some(status), ..set.clone() };
        self.set_writes.write_status(key, &self.sets_api(key), &changed).await?;
        Ok(())
    }
}
