//! The disruption controller: maintains the status of PodDisruptionBudgets (PDBs), which the eviction API enforces.
//!
//! Reads PDBs, pods and the scale of their owners. Status writes are conditional, so a concurrent eviction wins and the
//! PDB is evaluated again. Triggered by PDBs, their pods, owners that scale, and evictions that time out.
//!
//! The API server does the evicting. The scale of owners other than the built-in workloads is read from their `scale`
//! subresource, again at an interval. If a PDB depends on a scale that is unknown, it allows no disruption and says why.

mod owners;
mod plan;
mod stale_conditions;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use api_machinery::selector::SelectorError;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};

use crate::Informers;
use crate::framework::batching::{self, Batching, MAX_STATUS_DELAY};
use crate::framework::expectations::{AWAIT_CACHE, Expectations};
use crate::framework::indices::{ByLabel, BySelector, Selector};
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{controller_ref, go_format};
use owners::Owners;
use plan::{OwnerScale, Plan, SelectedPod, SyncFailure};

const WORKERS: usize = 2;
/// How often a scale is read again that no informer follows.
const SCALE_POLL_INTERVAL: Duration = Duration::from_secs(30);

struct Controller {
    client: kube::Client,
    clock: Clock,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<PartialPod>,
    pods_by_label: ByLabel<PartialPod>,
    owners: Owners,
    writes: Expectations,
    statuses: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// The pods of a PDB.
struct Selection {
    pods: Vec<SelectedPod>,
    /// When the scales of their owners must be read again.
    poll: Next,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let events = Recorder::new(context, "controllermanager", None);
    enqueue_budgets(&queue, informers, &events);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        budgets: informers.pod_disruption_budgets.clone(),
        pods: informers.pods.clone(),
        pods_by_label: informers.pods_by_label.clone(),
        owners: Owners::new(&context.client, informers),
        writes: Expectations::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        queue: queue.clone(),
        events,
    });

    let caches: [&dyn Cache; 6] = [
        &informers.pod_disruption_budgets,
        &informers.pods,
        &informers.replica_sets,
        &informers.replication_controllers,
        &informers.deployments,
        &informers.stateful_sets,
    ];
    let workers = Workers { name: "disruption", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
    stale_conditions::start(context, informers);
}

fn enqueue_budgets(queue: &WorkQueue<ObjectKey>, informers: &Informers, events: &Recorder) {
    wiring::enqueue_on_change(queue, &informers.pod_disruption_budgets);
    let budgets = BySelector::add_to(&informers.pod_disruption_budgets, |budget| {
        budget.spec.as_ref()?.selector.as_ref().map(Selector::Full)
    });
    enqueue_by_pod(queue.clone(), &informers.pods, budgets.clone(), events.clone());

    enqueue_by_size(queue, informers, &budgets, &informers.deployments, |set| set.spec.replicas);
    enqueue_by_size(queue, informers, &budgets, &informers.stateful_sets, |set| set.spec.replicas);
    enqueue_by_size(queue, informers, &budgets, &informers.replication_controllers, |set| {
        set.spec.as_ref()?.replicas
    });
    enqueue_by_size(queue, informers, &budgets, &informers.replica_sets, |set| {
        let owner = controller_ref::controller_of(&set.metadata);
        let has_deployment = owner.is_some_and(owners::is_deployment);
        if has_deployment { None } else { set.spec.replicas }
    });
}

/// Queues the budgets of a pod whose labels, owner or health have changed.
fn enqueue_by_pod(
    queue: WorkQueue<ObjectKey>,
    pods: &Informer<PartialPod>,
    budgets: BySelector<PodDisruptionBudget>,
    events: Recorder,
) {
    pods.on_change(move |change: Change<'_, PartialPod>| {
        let health = |pod: &Arc<PartialPod>| (status::is_ready(pod), status::is_deleting(pod));
        if let (Some(old), Some(new)) = (change.old, change.new) {
            if !controller_ref::same_for_ownership(&old.metadata, &new.metadata) {
                budgets.each_selecting(&old.metadata, |budget| queue.add(budget));
            } else if health(old) == health(new) {
                return;
            }
        }

        let pod = change.latest();
        let names = RefCell::new(BTreeSet::new());
        budgets.each_selecting(&pod.metadata, |budget| {
            names.borrow_mut().insert(budget.name.clone());
            queue.add(budget);
        });

        // The eviction API refuses a pod with several PDBs.
        let names = names.into_inner();
        if names.len() > 1
            && let Some(first) = names.first()
        {
            let ObjectKey { namespace, name } = ObjectKey::of(&**pod);
            let note = format!(
                "Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets.  Chose {first:?} arbitrarily."
            );
            events.event(&reference(&**pod), EventType::Warning, "MultiplePodDisruptionBudgets", note);
        }
    });
}

/// Queues the budgets of an owner's pods when it appears, disappears, or changes its own owner or the size that counts.
fn enqueue_by_size<K: Object>(
    queue: &WorkQueue<ObjectKey>,
    informers: &Informers,
    budgets: &BySelector<PodDisruptionBudget>,
    owners: &Informer<K>,
    size: fn(&K) -> Option<i32>,
) {
    let keys = queue.clone();
    let budgets = budgets.clone();
    let pods = informers.pods.clone();
    let pods_by_owner = informers.pods_by_owner.clone();
    let sets_by_owner = informers.replica_sets_by_owner.clone();

    owners.on_change(move |change: Change<'_, K>| {
        let same = change.old.zip(change.new).is_some_and(|(old, new)| {
            size(old) == size(new) && controller_ref::same_for_ownership(old.meta(), new.meta())
        });
        // Every budget is reconciled once the pods have synced.
        if same || !pods.has_synced() {
            return;
        }

        let namespace = change.latest().meta().namespace.as_deref().unwrap_or_default();
        for owner in [change.old, change.new].into_iter().flatten() {
            let Some(uid) = owner.meta().uid.as_deref() else { continue };
            // A Deployment owns its pods through ReplicaSets.
            let sets = sets_by_owner.controlled_by(namespace, uid);
            let uids = sets.iter().filter_map(|set| set.metadata.uid.as_deref()).chain([uid]);
            let mut owned: Vec<_> =
                uids.flat_map(|uid| pods_by_owner.controlled_by(namespace, uid)).collect();
            owned.dedup_by(|one, other| one.metadata.labels == other.metadata.labels);
            for pod in owned {
                budgets.each_selecting(&pod.metadata, |budget| keys.add(budget));
            }
        }
    });
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let cache_revision = self.budgets.revision();
        let Some(budget) = self.budgets.get(key) else {
            self.writes.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };
        if !self.writes.are_writes_observed(key, cache_revision) {
            return Ok(AWAIT_CACHE);
        }

        let now = self.clock.now();
        let (plan, selected, poll) = match self.select_pods(key, &budget).await {
            Ok(Selection { pods, poll }) => (plan::plan(&budget, &pods, now), pods.len(), poll),
            Err(error) => {
                (plan::fail_safe(&budget, SyncFailure::Selector(error.to_string()), now), 0, Next::Done)
            }
        };
        batching::pace(&self.queue, key, selected);

        let changed = plan::status_differs(budget.status.as_ref(), &plan.status);
        let urgent = !changed || plan::is_urgent(budget.status.as_ref(), &plan.status, selected);
        if let Some(wait) = self.statuses.remaining_delay(key, urgent) {
            return Ok(Next::After(wait));
        }

        self.record_events(&budget, selected, &plan);
        let wait = plan.recheck.and_then(|recheck| Duration::try_from(recheck.duration_since(now)).ok());
        if changed {
            // A concurrent eviction conflicts; its change requeues the PDB.
            let api: Api<PodDisruptionBudget> = Api::namespaced(self.client.clone(), &key.namespace);
            let budget = PodDisruptionBudget { status: Some(plan.status), ..(*budget).clone() };
            self.writes.write_status(key, &api, &budget).await?;
        }
        Ok(wait.map_or(Next::Done, Next::After).or_sooner(poll))
    }

    async fn select_pods(
        &self,
        key: &ObjectKey,
        budget: &PodDisruptionBudget,
    ) -> Result<Selection, SelectorError> {
        let selector = labels::compile(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()))?;
        let candidates = self.pods_by_label.candidates_for_selector(&key.namespace, &selector);
        let mut pods = candidates.unwrap_or_else(|| self.pods.in_namespace(&key.namespace));
        pods.retain(|pod| labels::matches(&selector, pod.metadata.labels.as_ref()));

        let mut scales_by_uid: BTreeMap<&str, OwnerScale> = BTreeMap::new();
        let mut poll = Next::Done;
        let owners = pods.iter().filter_map(|pod| controller_ref::controller_of(&pod.metadata));
        for owner in owners {
            if !plan::depends_on_scale(budget) || scales_by_uid.contains_key(owner.uid.as_str()) {
                continue;
            }

            let scale = match self.owners.scale_from_cache(&key.namespace, owner) {
                Some(scale) => scale,
                None => {
                    poll = Next::After(SCALE_POLL_INTERVAL);
                    self.owners.read_scale(&key.namespace, owner).await
                }
            };
            let is_known = matches!(scale, OwnerScale::Known { .. });
            scales_by_uid.insert(&owner.uid, scale);
            // The first unknown scale decides the result, and each further one may cost a timeout.
            if !is_known {
                break;
            }
        }

        let with_scale = |pod: &Arc<PartialPod>| {
            let owner = controller_ref::controller_of(&pod.metadata);
            let scale = owner.and_then(|owner| scales_by_uid.get(owner.uid.as_str()));
            SelectedPod { pod: pod.clone(), owner_scale: scale.cloned().unwrap_or(OwnerScale::Unmanaged) }
        };
        Ok(Selection { pods: pods.iter().map(with_scale).collect(), poll })
    }

    fn record_events(&self, budget: &PodDisruptionBudget, selected: usize, plan: &Plan) {
        let involved_object = reference(budget);
        if let Some(SyncFailure::Selector(error)) = &plan.failure {
            let note = format!("Failed to get pods: {error}");
            self.events.event(&involved_object, EventType::Warning, "NoPods", note);
            return;
        }

        if selected == 0 {
            self.events.event(&involved_object, EventType::Normal, "NoPods", "No matching pods found");
        }
        if plan.unmanaged {
            let selector =
                go_format::label_selector(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
            let note = format!(
                "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a \
                 result, the status of the PDB cannot be calculated correctly, which may result in undefined behavior. \
                 To account for these pods please set \".spec.minAvailable\" field of the PDB to an integer value."
            );
            self.events.event(&involved_object, EventType::Warning, "UnmanagedPods", note);
        }

        if let Some(failure) = &plan.failure {
            let note = format!("Failed to calculate the number of expected pods: {failure}");
            self.events.event(&involved_object, EventType::Warning, "CalculateExpectedPodCountFailed", note);
        }
        for pod in &plan.not_deleted {
            let note =
                format!("Pod was expected by PDB {} to be deleted but it wasn't", ObjectKey::of(budget));
            self.events.event(&reference(&**pod), EventType::Warning, "NotDeleted", note);
        }
    }
}
