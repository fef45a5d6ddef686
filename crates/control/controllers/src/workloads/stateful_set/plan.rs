//! Plans a StatefulSet: the pods to create and delete, and the status. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;

use super::identity;
use crate::framework::controller_ref::{self, OwnershipGroups};

/// The most missing pods that one reconcile considers. `replicas` may be two billion, whatever the namespace's quota is.
const MAX_EMPTY_SLOTS: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Revisions {
    /// The revision of pods that are not yet updated.
    pub current: String,
    /// The revision of the current template.
    pub update: String,
    pub collisions: i32,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Create a pod from the named revision, its PVCs first.
    CreatePod {
        ordinal: i32,
        revision: String,
    },
    DeletePod(Arc<PartialPod>),
    /// Give a pod the labels with its name and ordinal again.
    RestoreLabels {
        ordinal: i32,
        pod: Arc<PartialPod>,
    },
    /// Apply the retention policy to the PVCs of a pod, and create those that a pending one lacks.
    EnsureClaims {
        ordinal: i32,
        pod: Arc<PartialPod>,
    },
    /// Apply the retention policy to the PVCs of a pod that is to be scaled away.
    CondemnClaims {
        ordinal: i32,
        pod: Arc<PartialPod>,
    },
}

/// The actions of one reconcile.
#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    pub actions: Vec<Action>,
    pub status: StatefulSetStatus,
    /// When a pod that is ready becomes available.
    pub requeue_at: Option<Timestamp>,
}

/// Whether the next stage of a reconcile may begin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Done,
    MustWait,
}

struct Snapshot<'a> {
    set: &'a StatefulSet,
    revisions: &'a Revisions,
    now: Timestamp,
    /// The desired pods, by ordinal: all that exist, and the first [`MAX_EMPTY_SLOTS`] that do not.
    slots: BTreeMap<i32, Option<Arc<PartialPod>>>,
    /// The surplus pods, by ordinal.
    condemned: BTreeMap<i32, Arc<PartialPod>>,
}

/// Groups pods by ownership. A pod belongs to a set only if its name does, too.
pub(crate) fn group_pods(
    set: &StatefulSet,
    selector: &LabelSelector,
    pods: &[Arc<PartialPod>],
) -> OwnershipGroups<PartialPod> {
    let is_member = |pod: &Arc<PartialPod>| identity::ordinal_of(set, pod).is_some();
    let mut groups = controller_ref::group_by_ownership(&set.metadata, selector, pods);
    groups.adopt.retain(is_member);

    let misnamed: Vec<_> = groups.owned.extract_if(.., |pod| !is_member(pod)).collect();
    if set.metadata.deletion_timestamp.is_none() {
        groups.release.extend(misnamed);
    }
    groups
}

pub(crate) fn plan(
    set: &StatefulSet,
    revisions: &Revisions,
    pods: &[Arc<PartialPod>],
    now: Timestamp,
) -> Plan {
    let first = identity::first_ordinal(set);
    let ordinals = first..first.saturating_add(replicas(set));
    let mut slots = BTreeMap::new();
    let mut condemned = BTreeMap::new();
    for pod in pods {
        let Some(ordinal) = identity::ordinal_of(set, pod) else { continue };
        if ordinals.contains(&ordinal) {
            slots.insert(ordinal, Some(pod.clone()));
        } else {
            condemned.insert(ordinal, pod.clone());
        }
    }

    let missing: Vec<i32> =
        ordinals.filter(|ordinal| !slots.contains_key(ordinal)).take(MAX_EMPTY_SLOTS).collect();
    slots.extend(missing.into_iter().map(|ordinal| (ordinal, None)));

    let snapshot = Snapshot { set, revisions, now, slots, condemned };
    let actions = if set.metadata.deletion_timestamp.is_some() { Vec::new() } else { snapshot.actions() };
    Plan { actions, status: snapshot.status(), requeue_at: snapshot.next_available() }
}

/// Upstream handles the replicas of a parallel set in batches of 1, 2, 4 and so on. One that fails holds up the later batches,
/// but not its own. `None` for an action that is in no batch.
pub(crate) fn batch_of(set: &StatefulSet, action: &Action) -> Option<u32> {
    let ordinal = match action {
        Action::CreatePod { ordinal, .. }
        | Action::RestoreLabels { ordinal, .. }
        | Action::EnsureClaims { ordinal, .. } => *ordinal,
        Action::DeletePod(pod) if status::is_terminal(pod) => identity::ordinal_of(set, pod)?,
        Action::DeletePod(_) | Action::CondemnClaims { .. } => return None,
    };

    let index = ordinal - identity::first_ordinal(set);
    let is_replica = (0..replicas(set)).contains(&index);
    if is_replica && is_parallel(set) { Some((index + 1).ilog2()) } else { None }
}

pub(super) fn is_parallel(set: &StatefulSet) -> bool {
    set.spec.pod_management_policy.as_deref() == Some("Parallel")
}

pub(super) fn replicas(set: &StatefulSet) -> i32 {
    set.spec.replicas.unwrap_or(1).max(0)
}

impl Snapshot<'_> {
    /// In order: fill the slots, then scale down, then update.
    fn actions(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.fill_slots(&mut actions) == Stage::MustWait
            || self.scale_down(&mut actions) == Stage::MustWait
        {
            return actions;
        }

        for pod in self.pods_to_update() {
            let delete = Action::DeletePod(pod.clone());
            if !actions.contains(&delete) {
                actions.push(delete);
            }
        }
        actions
    }

    /// An ordered set does one thing at a time, and waits for it.
    fn is_ordered(&self) -> bool {
        !is_parallel(self.set)
    }

    fn is_rolling(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    fn rolling_update(&self) -> Option<&RollingUpdateStatefulSetStrategy> {
        self.set.spec.update_strategy.as_ref()?.rolling_update.as_ref()
    }

    fn partition(&self) -> Option<i32> {
        Some(self.rolling_update()?.partition.unwrap_or(0).max(0))
    }

    fn pods(&self) -> impl Iterator<Item = &Arc<PartialPod>> {
        self.slots.values().flatten().chain(self.condemned.values())
    }

    /// Brings each desired ordinal to a running pod, from the lowest up (upstream's `processReplica`).
    fn fill_slots(&self, actions: &mut Vec<Action>) -> Stage {
        // Counted from the pods, because the stored status can be one reconcile behind.
        let not_yet_updated = self.partition().unwrap_or_else(|| self.count_live_at(&self.revisions.current));
        let first_updated = identity::first_ordinal(self.set).saturating_add(not_yet_updated);

        for (&ordinal, slot) in &self.slots {
            match slot {
                None => {
                    let Revisions { current, update, .. } = self.revisions;
                    let revision =
                        if self.is_rolling() && ordinal < first_updated { current } else { update };
                    actions.push(Action::CreatePod { ordinal, revision: revision.clone() });
                }
                // A terminal pod never runs again, and its replacement needs its name.
                Some(pod) if status::is_terminal(pod) => {
                    if !status::is_deleting(pod) {
                        actions.push(Action::DeletePod(pod.clone()));
                    }
                }
                Some(pod) => {
                    actions.push(Action::EnsureClaims { ordinal, pod: pod.clone() });
                    let is_its_turn = !self.is_ordered() || self.is_healthy(pod);
                    if is_its_turn && !identity::has_name_label(pod) {
                        actions.push(Action::RestoreLabels { ordinal, pod: pod.clone() });
                    }
                }
            }

            if self.is_ordered() && !self.has_healthy_pod(slot.as_ref()) {
                return Stage::MustWait;
            }
        }

        // An update must count every missing pod as unavailable, and there may be more than these.
        let empty_slots = self.slots.values().filter(|slot| slot.is_none()).count();
        if empty_slots < MAX_EMPTY_SLOTS { Stage::Done } else { Stage::MustWait }
    }

    /// Deletes surplus pods from the highest ordinal down (upstream's `processCondemned`).
    fn scale_down(&self, actions: &mut Vec<Action>) -> Stage {
        for (&ordinal, pod) in &self.condemned {
            actions.push(Action::CondemnClaims { ordinal, pod: pod.clone() });
        }

        let first_unhealthy = self.condemned.iter().find(|(_, pod)| !self.is_healthy(pod)).map(|(at, _)| at);
        for (ordinal, pod) in self.condemned.iter().rev() {
            // An ordered set deletes an unhealthy pod only when all pods before it are healthy.
            let blocked = self.is_ordered() && !self.is_healthy(pod) && first_unhealthy != Some(ordinal);
            // A terminating pod, perhaps on a dead node, holds its name until it is really gone.
            if !blocked && !status::is_deleting(pod) {
                actions.push(Action::DeletePod(pod.clone()));
            }
            if self.is_ordered() {
                return Stage::MustWait;
            }
        }
        Stage::Done
    }

    /// The pods of older revisions to replace now, from the highest ordinal down to the partition.
    fn pods_to_update(&self) -> Vec<&Arc<PartialPod>> {
        if !self.is_rolling() {
            return Vec::new();
        }

        let lowest = identity::first_ordinal(self.set).saturating_add(self.partition().unwrap_or(0));
        let mut slots = self.slots.range(lowest..).rev().map(|(_, slot)| slot.as_ref());
        let is_outdated = |pod: &&Arc<PartialPod>| {
            !status::is_deleting(pod) && identity::revision(pod) != self.revisions.update
        };

        let Some(max_unavailable) = self.max_unavailable() else {
            // One at a time: a pod waits for those above it only, so an update can replace a broken revision.
            let next =
                slots.find(|slot| slot.as_ref().is_some_and(is_outdated) || !self.has_healthy_pod(*slot));
            return next.flatten().filter(is_outdated).into_iter().collect();
        };

        let unavailable = self.slots.values().filter(|slot| !self.has_healthy_pod(slot.as_ref())).count();
        slots.flatten().filter(is_outdated).take(max_unavailable.saturating_sub(unavailable)).collect()
    }

    /// `maxUnavailable`, unless it has its default of 1.
    fn max_unavailable(&self) -> Option<usize> {
        let most = match self.rolling_update()?.max_unavailable.as_ref()? {
            IntOrString::Int(1) => return None,
            IntOrString::Int(number) => usize::try_from(*number).unwrap_or(1),
            IntOrString::String(text) => {
                let percent: usize =
                    text.strip_suffix('%').and_then(|number| number.parse().ok()).unwrap_or(0);
                // Rounded down, although the API's description says up: 50% of three pods must leave a majority.
                percent.saturating_mul(self.slots.len()) / 100
            }
        };
        Some(most.max(1))
    }

    fn has_healthy_pod(&self, slot: Option<&Arc<PartialPod>>) -> bool {
        slot.is_some_and(|pod| self.is_healthy(pod))
    }

    fn is_healthy(&self, pod: &PartialPod) -> bool {
        self.is_available(pod) && !status::is_deleting(pod)
    }

    fn is_available(&self, pod: &PartialPod) -> bool {
        is_running_and_ready(pod)
            && status::is_available(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn count(&self, matches: &dyn Fn(&PartialPod) -> bool) -> i32 {
        i32::try_from(self.pods().filter(|pod| matches(pod)).count()).unwrap_or(i32::MAX)
    }

    fn count_live_at(&self, revision: &str) -> i32 {
        self.count(&|pod| !status::is_deleting(pod) && identity::revision(pod) == revision)
    }

    fn status(&self) -> StatefulSetStatus {
        let Revisions { current, update, collisions } = self.revisions;
        let existing = self.count(&|_| true);
        let ready = self.count(&is_running_and_ready);
        let updated = self.count_live_at(update);

        // Compared with the spec, not with the pods that exist: while a pod below the partition is being recreated, only
        // updated ones may be left, and it must still get the current revision.
        let is_complete = self.is_rolling() && [existing, ready, updated] == [replicas(self.set); 3];
        let current = if is_complete { update } else { current };

        StatefulSetStatus {
            replicas: existing,
            ready_replicas: Some(ready),
            available_replicas: Some(self.count(&|pod| self.is_available(pod))),
            current_replicas: Some(self.count_live_at(current)),
            updated_replicas: Some(updated),
            current_revision: Some(current.clone()),
            update_revision: Some(update.clone()),
            collision_count: Some(*collisions),
            observed_generation: self.set.metadata.generation,
            conditions: self.set.status.as_ref().and_then(|status| status.conditions.clone()),
        }
    }

    fn next_available(&self) -> Option<Timestamp> {
        let wait = self.set.spec.min_ready_seconds.unwrap_or(0);
        let times = self.pods().filter_map(|pod| status::available_at(pod, wait));
        times.filter(|at| *at > self.now).min()
    }
}

fn is_running_and_ready(pod: &PartialPod) -> bool {
    status::phase(pod) == "Running" && status::is_ready(pod)
}

/// Whether the status needs a write. Zero and absent are equal.
pub(crate) fn status_differs(old: Option<&StatefulSetStatus>, new: &StatefulSetStatus) -> bool {
    let numbers = |status: &StatefulSetStatus| {
        let parts = [
            status.ready_replicas,
            status.available_replicas,
            status.current_replicas,
            status.updated_replicas,
            status.collision_count,
        ];
        (status.replicas, parts.map(|part| part.unwrap_or(0)))
    };

    old.is_none_or(|old| {
        numbers(old) != numbers(new)
            || old.observed_generation != new.observed_generation
            || old.current_revision != new.current_revision
            || old.update_revision != new.update_revision
    })
}

/// Whether the status write may be delayed: only counts change, and the set has not reached its size yet.
pub(crate) fn can_wait(set: &StatefulSet, new: &StatefulSetStatus) -> bool {
    let Some(old) = &set.status else { return false };
    if !status_differs(Some(old), new) {
        return false;
    }

    let wanted = set.spec.replicas.unwrap_or(1);
    (old.observed_generation, &old.current_revision, &old.update_revision)
        == (new.observed_generation, &new.current_revision, &new.update_revision)
        && (new.replicas, new.available_replicas.unwrap_or(0)) != (wanted, wanted)
}
