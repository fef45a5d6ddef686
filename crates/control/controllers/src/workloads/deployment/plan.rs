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
use super::working_sets::{WorkingSets, available_replicas, spec_replicas, with_changes};

#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    /// The new ReplicaSet, if it must be created.
    pub create: Option<ReplicaSet>,
    pub updates: Vec<Update>,
    /// Old ReplicaSets beyond the history limit.
    pub delete: Vec<Arc<ReplicaSet>>,
    pub status: DeploymentStatus,
    /// The Deployment's new revision annotation, if it must change.
    pub revision: Option<i64>,
    /// When to check the progress deadline.
    pub requeue_at: Option<Timestamp>,
}

/// A change of an existing ReplicaSet.
#[derive(Debug, PartialEq)]
pub(crate) struct Update {
    pub set: ReplicaSet,
    /// For the `ScalingReplicaSet` event.
    pub previous_replicas: i32,
}

/// Plans a Deployment with its `sets`. `with_pods` has the UIDs of those with non-terminal pods.
pub(crate) fn plan(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    with_pods: &BTreeSet<String>,
    now: Timestamp,
) -> Plan {
    let mut rollout = WorkingSets::new(deployment, sets, now);
    if deployment.metadata.deletion_timestamp.is_some() {
        return Plan { revision: None, ..build_plan(rollout, false, now) };
    }

    let paused = deployment.spec.paused == Some(true);
    set_pause_condition(&mut rollout, paused);

    // A change of `replicas` is spread over the existing sets before the rollout goes on (upstream's `isScalingEvent`).
    if paused || rollout.is_scaling() {
        rollout.sync_newest(false);
        rollout.sync_scale();
        let delete = if paused { beyond_history_limit(&rollout) } else { Vec::new() };
        return Plan { delete, ..build_plan(rollout, false, now) };
    }

    let scaled = if rollout.bounds.rolling {
        rolling_update_step(&mut rollout)
    } else {
        recreate_step(&mut rollout, with_pods)
    };

    let done = deployment.status.as_ref().is_some_and(|status| status::is_complete(deployment, status));
    let delete = if !scaled && done { beyond_history_limit(&rollout) } else { Vec::new() };
    Plan { delete, ..build_plan(rollout, true, now) }
}

/// Turns the changes of the working copies into writes. Only sets `Progressing` if `tracks_progress`.
fn build_plan(mut rollout: WorkingSets<'_>, tracks_progress: bool, now: Timestamp) -> Plan {
    let deployment = rollout.deployment;
    let counts = status::replica_counts(deployment, &rollout.sets, rollout.new);
    status::set_available(&mut rollout.conditions, &counts, rollout.bounds);

    let mut requeue_at = None;
    if tracks_progress {
        let new = rollout.new.map(|new| &rollout.sets[new]);
        requeue_at = status::set_progressing(&mut rollout.conditions, deployment, &counts, new, now);
        status::copy_replica_failure(&mut rollout.conditions, &rollout.sets, rollout.new);
    }

    let revision = rollout.new.map(|new| revision::of(&rollout.sets[new].metadata));
    let mut changed = rollout.sets;
    // A set that must be created is the last one, and has no stored counterpart.
    let create = if changed.len() > rollout.before.len() { changed.pop() } else { None };

    let mut updates = Vec::new();
    for (copy, before) in changed.into_iter().zip(&rollout.before) {
        if let Some(set) = with_changes(copy, before) {
            updates.push(Update { set, previous_replicas: spec_replicas(before) });
        }
    }

    Plan {
        create,
        updates,
        delete: Vec::new(),
        status: DeploymentStatus { conditions: rollout.conditions.into_list(), ..counts },
        revision: revision.filter(|revision| *revision != revision::of(&deployment.metadata)),
        requeue_at,
    }
}

/// Pausing stops the progress deadline, and resuming restarts it. An exceeded deadline stays exceeded.
fn set_pause_condition(rollout: &mut WorkingSets<'_>, paused: bool) {
    if status::progress_deadline(rollout.deployment).is_none() {
        return;
    }

    let reason = rollout.conditions.reason(status::PROGRESSING).to_owned();
    let reported = reason == status::PAUSED;
    if reason == status::TIMED_OUT || reported == paused {
        return;
    }

    let (reason, message) = if paused {
        (status::PAUSED, "Deployment is paused")
    } else {
        (status::RESUMED, "Deployment is resumed")
    };
    rollout.conditions.set(status::PROGRESSING, "Unknown", reason, message.to_owned());
}

/// One step of a rolling update. Returns whether any size changed.
fn rolling_update_step(rollout: &mut WorkingSets<'_>) -> bool {
    let existed = rollout.new.is_some();
    rollout.sync_newest(true);
    let Some(new) = rollout.new else { return false };

    let wanted = rollout.bounds.replicas;
    // Scale up or down, never both at once: an increase must be observed before old pods are removed.
    let to = if spec_replicas(&rollout.sets[new]) > wanted { wanted } else { rollout.new_size(new) };
    if to != spec_replicas(&rollout.sets[new]) {
        return rollout.scale(new, to);
    }
    !existed || scale_down_old(rollout, new)
}

/// Scales old sets down as far as the pods that are available allow; pods that are not available go first.
fn scale_down_old(rollout: &mut WorkingSets<'_>, new: usize) -> bool {
    if rollout.old_total() == 0 {
        return false;
    }

    let fewest = rollout.bounds.min_available();
    let new_unavailable = spec_replicas(&rollout.sets[new]) - available_replicas(&rollout.sets[new]);
    // New pods that are not available yet cannot stand in for old ones.
    let mut removable = rollout.total_replicas() - fewest - new_unavailable;
    let mut scaled = false;

    // Removing unavailable pods costs no availability, and a broken old revision would otherwise block the rollout
    // (upstream's `cleanupUnhealthyReplicas`).
    for index in rollout.old_indices() {
        let unavailable = spec_replicas(&rollout.sets[index]) - available_replicas(&rollout.sets[index]);
        let decrease = unavailable.min(removable);
        if decrease > 0 {
            removable -= decrease;
            scaled |= rollout.scale(index, spec_replicas(&rollout.sets[index]) - decrease);
        }
    }

    let all_available: i32 = rollout.sets.iter().map(available_replicas).sum();
    let mut removable = removable.min(all_available - fewest);
    for index in rollout.old_indices() {
        let decrease = spec_replicas(&rollout.sets[index]).min(removable);
        if decrease > 0 {
            removable -= decrease;
            scaled |= rollout.scale(index, spec_replicas(&rollout.sets[index]) - decrease);
        }
    }

    scaled
}

/// One step of the `Recreate` strategy: old pods terminate before new ones start.
fn recreate_step(rollout: &mut WorkingSets<'_>, with_pods: &BTreeSet<String>) -> bool {
    rollout.sync_newest(false);

    let mut scaled = false;
    for index in rollout.old_indices() {
        if spec_replicas(&rollout.sets[index]) > 0 {
            scaled |= rollout.scale(index, 0);
        }
    }
    if scaled || old_pods_run(rollout, with_pods) {
        return scaled;
    }

    rollout.sync_newest(true);
    let Some(new) = rollout.new else { return false };
    rollout.scale(new, rollout.bounds.replicas)
}

fn old_pods_run(rollout: &WorkingSets<'_>, with_pods: &BTreeSet<String>) -> bool {
    let new = rollout.new.and_then(|new| rollout.sets[new].metadata.uid.as_deref());
    let counted =
        |index: usize| rollout.sets[index].status.as_ref().is_some_and(|status| status.replicas > 0);
    rollout.old_indices().any(counted) || with_pods.iter().any(|uid| Some(uid.as_str()) != new)
}

/// The oldest revisions beyond the limit, without those that still have pods or that wait for their controller.
fn beyond_history_limit(rollout: &WorkingSets<'_>) -> Vec<Arc<ReplicaSet>> {
    let limit = rollout.deployment.spec.revision_history_limit.filter(|limit| *limit != i32::MAX);
    let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { return Vec::new() };

    let mut old: Vec<&Arc<ReplicaSet>> =
        rollout.old_indices().filter_map(|index| rollout.before.get(index)).collect();
    old.retain(|set| set.metadata.deletion_timestamp.is_none());
    old.stable_sort_by_key(|set| (revision::of(&set.metadata), template_age(set)));
    let surplus = old.len().saturating_sub(limit);

    old.into_iter().take(surplus).filter(|set| is_unused(set)).cloned().collect()
}

fn is_unused(set: &ReplicaSet) -> bool {
    let status = set.status.as_ref();
    spec_replicas(set) == 0
        && status.is_none_or(|status| status.replicas == 0)
        && set.metadata.generation <= status.and_then(|status| status.observed_generation)
}

fn template_age(set: &ReplicaSet) -> (Option<Timestamp>, Option<String>) {
    let (created, name) = super::template::creation_order(set);
    (created, name.map(str::to_owned))
}

/// The status after the API server rejected the new ReplicaSet.
pub(crate) fn status_after_create_failure(
    deployment: &Deployment,
    set: &ReplicaSet,
    cause: &str,
    now: Timestamp,
) -> DeploymentStatus {
    let mut conditions = Conditions::of(deployment, now);
    if status::progress_deadline(deployment).is_some() {
        conditions.set(
            status::PROGRESSING,
            "False",
            status::SET_NOT_CREATED,
            create_failure_message(set, cause),
        );
    }

    DeploymentStatus {
        conditions: conditions.into_list(),
        observed_generation: deployment.metadata.generation,
        ..deployment.status.clone().unwrap_or_default()
    }
}

/// The condition and event message for that rejection.
pub(crate) fn create_failure_message(set: &ReplicaSet, cause: &str) -> String {
    format!(
        "Failed to create new replica set {:?}: {cause}",
        set.metadata.name.as_deref().unwrap_or_default()
    )
}

/// The status after a name collision, with the count that gives the next name.
pub(crate) fn status_after_collision(deployment: &Deployment) -> DeploymentStatus {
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
pub(crate) fn status_differs(old: Option<&DeploymentStatus>, new: &DeploymentStatus) -> bool {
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
