//! Plans a Deployment: the ReplicaSets to create, scale and delete, and the status. Pure.
//!
//! A plan is applied in this order: create, updates, deletions, then the status with the Deployment's revision. It may
//! be interrupted anywhere, since the next plan starts from the current state. The revision comes last, so it shows
//! whether a new ReplicaSet was already reported.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use small_code::StableSort;

use super::revision;
use super::status::{self, Conditions};
use super::world::{WorkingSets, available, size, updated};

#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    /// The new ReplicaSet, if it must be created.
    pub create: Option<ReplicaSet>,
    /// Sets that change, with their size before.
    pub updates: Vec<(ReplicaSet, i32)>,
    /// Old ReplicaSets beyond the history limit.
    pub forget: Vec<Arc<ReplicaSet>>,
    pub status: DeploymentStatus,
    /// The Deployment's new revision annotation, if it must change.
    pub revision: Option<i64>,
    /// When to check the progress deadline.
    pub wake: Option<Timestamp>,
}

/// Plans a Deployment with its `sets`. `with_pods` has the UIDs of those with non-terminal pods.
pub(crate) fn plan(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    with_pods: &BTreeSet<String>,
    now: Timestamp,
) -> Plan {
    let mut world = WorkingSets::new(deployment, sets, now);
    if deployment.metadata.deletion_timestamp.is_some() {
        return Plan { revision: None, ..finish(world, false, now) };
    }
    let paused = deployment.spec.paused == Some(true);
    set_pause_condition(&mut world, paused);
    if paused || world.is_scaling() {
        world.sync_newest(false);
        world.follow_size();
        let forget = if paused { beyond_history_limit(&world) } else { Vec::new() };
        return Plan { forget, ..finish(world, false, now) };
    }
    let moved = if world.bounds.rolling { roll(&mut world) } else { recreate(&mut world, with_pods) };
    let done = deployment.status.as_ref().is_some_and(|status| status::is_complete(deployment, status));
    let forget = if !moved && done { beyond_history_limit(&world) } else { Vec::new() };
    Plan { forget, ..finish(world, true, now) }
}

/// Turns the changes of the working copies into writes, and sets `Progressing` if progress is `followed`.
fn finish(mut world: WorkingSets<'_>, followed: bool, now: Timestamp) -> Plan {
    let deployment = world.deployment;
    let counts = status::counts(deployment, &world.sets, world.new);
    status::availability(&mut world.conditions, &counts, world.bounds);
    let mut wake = None;
    if followed {
        let new = world.new.map(|new| &world.sets[new]);
        wake = status::progress(&mut world.conditions, deployment, &counts, new, now);
        status::failures(&mut world.conditions, &world.sets, world.new);
    }
    let revision = world.new.map(|new| revision::of(&world.sets[new].metadata));
    let mut changed = world.sets;
    let create = (changed.len() > world.before.len()).then(|| changed.pop()).flatten();
    let pairs = changed.into_iter().zip(&world.before);
    let updates = pairs.filter_map(|(set, before)| Some((updated(set, before)?, size(before)))).collect();
    Plan {
        create,
        updates,
        forget: Vec::new(),
        status: DeploymentStatus { conditions: world.conditions.into_list(), ..counts },
        revision: revision.filter(|revision| *revision != revision::of(&deployment.metadata)),
        wake,
    }
}

/// Pausing stops the progress deadline, and resuming restarts it. An exceeded deadline stays exceeded.
fn set_pause_condition(world: &mut WorkingSets<'_>, paused: bool) {
    if status::deadline(world.deployment).is_none() {
        return;
    }
    let reason = world.conditions.reason(status::PROGRESSING).to_owned();
    let reported = reason == status::PAUSED;
    if reason == status::TIMED_OUT || reported == paused {
        return;
    }
    let (reason, message) = if paused {
        (status::PAUSED, "Deployment is paused")
    } else {
        (status::RESUMED, "Deployment is resumed")
    };
    world.conditions.set(status::PROGRESSING, "Unknown", reason, message.to_owned());
}

/// One step of a rolling update. Returns whether any size changed.
fn roll(world: &mut WorkingSets<'_>) -> bool {
    let existed = world.new.is_some();
    world.sync_newest(true);
    let Some(new) = world.new else { return false };
    let wanted = world.bounds.replicas;
    // Scale up or down, never both at once: an increase must be observed before old pods are removed.
    let to = if size(&world.sets[new]) > wanted { wanted } else { world.new_size(new) };
    if to != size(&world.sets[new]) {
        return world.scale(new, to);
    }
    !existed || shrink_old(world, new)
}

/// Scales old sets down as far as the pods that are available allow; pods that are not available go first.
fn shrink_old(world: &mut WorkingSets<'_>, new: usize) -> bool {
    if world.old_total() == 0 {
        return false;
    }
    let fewest = world.bounds.fewest();
    let new_unavailable = size(&world.sets[new]) - available(&world.sets[new]);
    let mut removable = world.total() - fewest - new_unavailable;
    let mut moved = false;
    for index in world.old() {
        let broken = size(&world.sets[index]) - available(&world.sets[index]);
        let fewer = broken.min(removable);
        if fewer > 0 {
            removable -= fewer;
            moved |= world.scale(index, size(&world.sets[index]) - fewer);
        }
    }
    let all_available: i32 = world.sets.iter().map(available).sum();
    let mut removable = removable.min(all_available - fewest);
    for index in world.old() {
        let fewer = size(&world.sets[index]).min(removable);
        if fewer > 0 {
            removable -= fewer;
            moved |= world.scale(index, size(&world.sets[index]) - fewer);
        }
    }
    moved
}

/// One step of the `Recreate` strategy: old pods terminate before new ones start.
fn recreate(world: &mut WorkingSets<'_>, with_pods: &BTreeSet<String>) -> bool {
    world.sync_newest(false);
    let mut moved = false;
    for index in world.old() {
        if size(&world.sets[index]) > 0 {
            moved |= world.scale(index, 0);
        }
    }
    if moved || old_pods_run(world, with_pods) {
        return moved;
    }
    world.sync_newest(true);
    let Some(new) = world.new else { return false };
    world.scale(new, world.bounds.replicas)
}

fn old_pods_run(world: &WorkingSets<'_>, with_pods: &BTreeSet<String>) -> bool {
    let new = world.new.and_then(|new| world.sets[new].metadata.uid.as_deref());
    let counted = |index: usize| world.sets[index].status.as_ref().is_some_and(|status| status.replicas > 0);
    world.old().any(counted) || with_pods.iter().any(|uid| Some(uid.as_str()) != new)
}

/// The oldest revisions beyond the limit, without those that still have pods or that wait for their controller.
fn beyond_history_limit(world: &WorkingSets<'_>) -> Vec<Arc<ReplicaSet>> {
    let limit = world.deployment.spec.revision_history_limit.filter(|limit| *limit != i32::MAX);
    let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { return Vec::new() };
    let mut old: Vec<&Arc<ReplicaSet>> = world.old().filter_map(|index| world.before.get(index)).collect();
    old.retain(|set| set.metadata.deletion_timestamp.is_none());
    old.stable_sort_by_key(|set| (revision::of(&set.metadata), template_age(set)));
    let surplus = old.len().saturating_sub(limit);
    let unused = |set: &ReplicaSet| {
        let status = set.status.as_ref();
        size(set) == 0
            && status.is_none_or(|status| status.replicas == 0)
            && set.metadata.generation <= status.and_then(|status| status.observed_generation)
    };
    old.into_iter().take(surplus).filter(|set| unused(set)).cloned().collect()
}

fn template_age(set: &ReplicaSet) -> (Option<Timestamp>, Option<String>) {
    let (created, name) = super::template::age(set);
    (created, name.map(str::to_owned))
}

/// The status after the API server rejected the new ReplicaSet.
pub(crate) fn refused(
    deployment: &Deployment,
    set: &ReplicaSet,
    why: &str,
    now: Timestamp,
) -> DeploymentStatus {
    let mut conditions = Conditions::of(deployment, now);
    if status::deadline(deployment).is_some() {
        conditions.set(status::PROGRESSING, "False", status::SET_NOT_CREATED, refusal(set, why));
    }
    DeploymentStatus {
        conditions: conditions.into_list(),
        observed_generation: deployment.metadata.generation,
        ..deployment.status.clone().unwrap_or_default()
    }
}

/// The condition and event message for that rejection.
pub(crate) fn refusal(set: &ReplicaSet, why: &str) -> String {
    format!("Failed to create new replica set {:?}: {why}", set.metadata.name.as_deref().unwrap_or_default())
}

/// The status after a name collision, with the count that gives the next name.
pub(crate) fn collided(deployment: &Deployment) -> DeploymentStatus {
    let status = deployment.status.clone().unwrap_or_default();
    let collision_count = Some(status.collision_count.unwrap_or(0).saturating_add(1));
    DeploymentStatus { collision_count, ..status }
}

/// Whether a changed status must be written at once. The counts of a rollout in progress are soon replaced.
pub(crate) fn is_urgent(deployment: &Deployment, new: &DeploymentStatus) -> bool {
    let Some(old) = &deployment.status else { return true };
    let before = old.conditions.as_deref().unwrap_or_default();
    let after = new.conditions.as_deref().unwrap_or_default();
    let is_known = |condition: &DeploymentCondition| {
        before.iter().any(|known| {
            (&known.type_, &known.status) == (&condition.type_, &condition.status)
                && (known.reason == condition.reason
                    || condition.reason.as_deref() == Some(status::SET_UPDATED))
        })
    };
    let ends = !status::is_complete(deployment, old) || new.terminating_replicas.unwrap_or(0) == 0;
    old.observed_generation != new.observed_generation
        || before.len() != after.len()
        || !after.iter().all(is_known)
        || (status::is_complete(deployment, new) && ends)
}

/// Whether the status needs a write. Zero and absent are equal.
pub(crate) fn differs(old: Option<&DeploymentStatus>, new: &DeploymentStatus) -> bool {
    let numbers = |status: &DeploymentStatus| {
        [
            status.replicas,
            status.updated_replicas,
            status.ready_replicas,
            status.available_replicas,
            status.unavailable_replicas,
            status.terminating_replicas,
        ]
        .map(Option::unwrap_or_default)
    };
    old.is_none_or(|old| {
        numbers(old) != numbers(new)
            || old.observed_generation != new.observed_generation
            || old.collision_count != new.collision_count
            || old.conditions.as_deref().unwrap_or_default() != new.conditions.as_deref().unwrap_or_default()
    })
}
