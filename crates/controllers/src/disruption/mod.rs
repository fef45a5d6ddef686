//! The disruption controller: maintains the status of PodDisruptionBudgets (PDBs), which the eviction API enforces.
//!
//! Reads PDBs, pods and the scale of their owners. Status writes are conditional, so a concurrent eviction wins and the
//! PDB is evaluated again. Triggered by PDBs, their pods, owners that scale, and evictions that time out.
//!
//! The API server does the evicting. Only ReplicaSets, Deployments and StatefulSets are supported as owners: for
//! others, a PDB that depends on the scale allows no disruption and says why.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::selector::SelectorError;
use component::api::Object;
use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::{Change, Informer};
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};

use crate::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::expectations::{AWAIT_CACHE, Expectations};
use crate::indices::{ByLabel, BySelector, Selector};
use crate::wiring::{self, Cache};
use crate::{Informers, controller_ref};
use plan::{OwnerScale, Plan, SelectedPod};

const WORKERS: usize = 2;

/// Why a PDB could not be reconciled.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("spec.selector: {0}")]
    Selector(#[from] SelectorError),
}

struct Controller {
    client: kube::Client,
    clock: Clock,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<PartialPod>,
    pods_by_label: ByLabel<PartialPod>,
    replica_sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
    stateful_sets: Informer<StatefulSet>,
    writes: Expectations,
    statuses: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wake(&queue, informers);
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        budgets: informers.pod_disruption_budgets.clone(),
        pods: informers.pods.clone(),
        pods_by_label: informers.pods_by_label.clone(),
        replica_sets: informers.replica_sets.clone(),
        deployments: informers.deployments.clone(),
        stateful_sets: informers.stateful_sets.clone(),
        writes: Expectations::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        queue: queue.clone(),
        events: Recorder::new(context, "controllermanager", None),
    });
    let caches: [&dyn Cache; 5] = [
        &informers.pod_disruption_budgets,
        &informers.pods,
        &informers.replica_sets,
        &informers.deployments,
        &informers.stateful_sets,
    ];
    wiring::run(context, ("disruption", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

fn wake(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    wiring::enqueue_on_change(queue, &informers.pod_disruption_budgets);
    let budgets = BySelector::of(&informers.pod_disruption_budgets, |budget| {
        budget.spec.as_ref()?.selector.as_ref().map(Selector::Full)
    });
    let (keys, selecting) = (queue.clone(), budgets.clone());
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        let health = |pod: &Arc<PartialPod>| (status::is_ready(pod), status::is_deleting(pod));
        let old = match (change.old, change.new) {
            (Some(old), Some(new)) if controller_ref::same_claim(&old.metadata, &new.metadata) => {
                if health(old) == health(new) {
                    return;
                }
                None
            }
            (old, _) => old,
        };
        for pod in [old, change.new].into_iter().flatten() {
            selecting.each_selecting(&pod.metadata, |budget| keys.add(budget));
        }
    });
    wake_by_size(queue, informers, &budgets, &informers.deployments, |set| set.spec.replicas);
    wake_by_size(queue, informers, &budgets, &informers.stateful_sets, |set| set.spec.replicas);
    wake_by_size(queue, informers, &budgets, &informers.replica_sets, |set| {
        let above = controller_ref::controller_of(&set.metadata);
        set.spec.replicas.filter(|_| above.is_none_or(|above| above.kind != "Deployment"))
    });
}

/// Queues the budgets of an owner's pods when it appears, disappears, or changes its own owner or the size that counts.
fn wake_by_size<K: Object>(
    queue: &WorkQueue<ObjectKey>,
    informers: &Informers,
    budgets: &BySelector<PodDisruptionBudget>,
    owners: &Informer<K>,
    size: fn(&K) -> Option<i32>,
) {
    let (keys, budgets, pods) = (queue.clone(), budgets.clone(), informers.pods.clone());
    let (pods_by_owner, sets_by_owner) =
        (informers.pods_by_owner.clone(), informers.replica_sets_by_owner.clone());
    owners.on_change(move |change: Change<'_, K>| {
        let same = change.old.zip(change.new).is_some_and(|(old, new)| {
            size(old) == size(new) && controller_ref::same_claim(old.meta(), new.meta())
        });
        // Every budget is reconciled once the pods have synced.
        if same || !pods.has_synced() {
            return;
        }
        for uid in
            [change.old, change.new].into_iter().flatten().filter_map(|owner| owner.meta().uid.as_deref())
        {
            let sets = sets_by_owner.controlled(uid);
            let uids = sets.iter().filter_map(|set| set.metadata.uid.as_deref()).chain([uid]);
            let mut owned: Vec<_> = uids.flat_map(|uid| pods_by_owner.controlled(uid)).collect();
            owned.dedup_by(|one, other| one.metadata.labels == other.metadata.labels);
            for pod in owned {
                budgets.each_selecting(&pod.metadata, |budget| keys.add(budget));
            }
        }
    });
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let seen = self.budgets.revision();
        let Some(budget) = self.budgets.get(key) else {
            self.writes.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };
        if !self.writes.met(key, seen, |_| false) {
            return Ok(AWAIT_CACHE);
        }
        let guarded = self.selected(key, &budget)?;
        batching::pace(&self.queue, key, guarded.len());
        let now = self.clock.now();
        let plan = plan::plan(&budget, &guarded, now);
        let changed = plan::differs(budget.status.as_ref(), &plan.status);
        let urgent = !changed || plan::is_urgent(budget.status.as_ref(), &plan.status, guarded.len());
        if let Some(wait) = self.statuses.wait(key, urgent) {
            return Ok(Next::After(wait));
        }
        self.report(&budget, guarded.is_empty(), &plan);
        let wait = plan.recheck.and_then(|recheck| Duration::try_from(recheck.duration_since(now)).ok());
        if changed {
            // A concurrent eviction conflicts; its change requeues the PDB.
            let api: Api<PodDisruptionBudget> = Api::namespaced(self.client.clone(), &key.namespace);
            let budget = PodDisruptionBudget { status: Some(plan.status), ..(*budget).clone() };
            self.writes.write_status(key, &api, &budget).await?;
        }
        Ok(wait.map_or(Next::Done, Next::After))
    }

    fn selected(&self, key: &ObjectKey, budget: &PodDisruptionBudget) -> Result<Vec<SelectedPod>, Error> {
        let selector = labels::compile(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()))?;
        let candidates = self.pods_by_label.selectable(&key.namespace, &selector);
        let pods = candidates.unwrap_or_else(|| self.pods.in_namespace(&key.namespace));
        let mut selected: Vec<SelectedPod> = Vec::new();
        for pod in pods.into_iter().filter(|pod| labels::matches(&selector, pod.metadata.labels.as_ref())) {
            let sibling = selected
                .last()
                .filter(|last| last.pod.metadata.owner_references == pod.metadata.owner_references);
            let owner_scale = sibling.map_or_else(|| self.owner_scale(&pod), |last| last.owner_scale.clone());
            selected.push(SelectedPod { pod, owner_scale });
        }
        Ok(selected)
    }

    /// The owner whose scale applies to a pod: the Deployment, if one controls its ReplicaSet.
    fn owner_scale(&self, pod: &PartialPod) -> OwnerScale {
        let Some(owner) = controller_ref::controller_of(&pod.metadata) else { return OwnerScale::Unmanaged };
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let key = |name: &str| ObjectKey::new(namespace.clone(), name.to_owned());
        let same = |meta: &ObjectMeta, uid: &str| meta.uid.as_deref() == Some(uid);
        let found = match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = self.replica_sets.get(&key(&owner.name));
                set.filter(|set| same(&set.metadata, &owner.uid)).and_then(|set| {
                    let above = controller_ref::controller_of(&set.metadata);
                    match above.filter(|above| above.kind == "Deployment") {
                        Some(above) => {
                            let deployment = self.deployments.get(&key(&above.name))?;
                            same(&deployment.metadata, &above.uid).then_some(deployment.spec.replicas)
                        }
                        None => Some(set.spec.replicas),
                    }
                    .map(|size| (above.map_or(&owner.uid, |above| &above.uid).clone(), size))
                })
            }
            "StatefulSet" => {
                let set = self.stateful_sets.get(&key(&owner.name));
                set.filter(|set| same(&set.metadata, &owner.uid))
                    .map(|set| (owner.uid.clone(), set.spec.replicas))
            }
            _ => None,
        };
        found.map_or(OwnerScale::Unknown, |(uid, size)| OwnerScale::Owner(uid, size.unwrap_or(1)))
    }

    fn report(&self, budget: &PodDisruptionBudget, empty: bool, plan: &Plan) {
        let about = reference(budget);
        if empty {
            self.events.event(&about, EventType::Normal, "NoPods", "No matching pods found");
        }
        if plan.unmanaged {
            let note = "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a result, the status \
                        of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
                        for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.";
            self.events.event(&about, EventType::Warning, "UnmanagedPods", note);
        }
        if let Some(failure) = &plan.failure {
            let note = format!("Failed to calculate the number of expected pods: {failure}");
            self.events.event(&about, EventType::Warning, "CalculateExpectedPodCountFailed", note);
        }
        for pod in &plan.not_deleted {
            let ObjectMeta { namespace, name, .. } = &budget.metadata;
            let (namespace, name) =
                (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            let note = format!("Pod was expected by PDB {namespace}/{name} to be deleted but it wasn't");
            self.events.event(&reference(&**pod), EventType::Warning, "NotDeleted", note);
        }
    }
}
