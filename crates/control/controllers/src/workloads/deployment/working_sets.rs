//! Working copies of a Deployment's ReplicaSets. Planning changes them, and the differences become the plan's writes.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use small_code::StableSort;

use super::bounds::{Bounds, Share, proportional_sizes};
use super::revision;
use super::status::{self, Conditions};
use super::template;

pub(crate) struct WorkingSets<'a> {
    pub deployment: &'a Deployment,
    pub bounds: Bounds,
    /// Oldest first. A set that must be created is last, and has no counterpart in `before`. The others
    /// lack their selectors and templates, which never change.
    pub sets: Vec<ReplicaSet>,
    pub before: Vec<Arc<ReplicaSet>>,
    /// The ReplicaSet that has the Deployment's template.
    pub new: Option<usize>,
    pub conditions: Conditions,
}

pub(crate) fn spec_replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1).max(0)
}

/// How many of the set's pods are available and will stay: the status may not know yet that the set was scaled down.
pub(crate) fn available_replicas(set: &ReplicaSet) -> i32 {
    let available = set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0);
    available.min(spec_replicas(set))
}

/// How many pods a set has or will have.
fn expected_pods(set: &ReplicaSet) -> i32 {
    spec_replicas(set).max(set.status.as_ref().map_or(0, |status| status.replicas))
}

fn is_observed(set: &ReplicaSet) -> bool {
    set.metadata.generation <= set.status.as_ref().and_then(|status| status.observed_generation)
}

fn working_copy(set: &ReplicaSet) -> ReplicaSet {
    let ReplicaSetSpec { replicas, min_ready_seconds, .. } = set.spec;
    ReplicaSet {
        metadata: set.metadata.clone(),
        spec: ReplicaSetSpec { replicas, min_ready_seconds, ..ReplicaSetSpec::default() },
        status: set.status.clone(),
    }
}

/// The whole set with the changes of its working copy, if there are any.
pub(crate) fn with_changes(copy: ReplicaSet, before: &ReplicaSet) -> Option<ReplicaSet> {
    let ReplicaSetSpec { replicas, min_ready_seconds, .. } = copy.spec;
    let same = (replicas, min_ready_seconds) == (before.spec.replicas, before.spec.min_ready_seconds)
        && copy.metadata.annotations == before.metadata.annotations;
    if same {
        return None;
    }

    Some(ReplicaSet { spec: ReplicaSetSpec { replicas, min_ready_seconds, ..before.spec.clone() }, ..copy })
}

impl<'a> WorkingSets<'a> {
    pub(crate) fn new(deployment: &'a Deployment, sets: &[Arc<ReplicaSet>], now: Timestamp) -> Self {
        let mut before = sets.to_vec();
        before.stable_sort_by(|a, b| template::creation_order(a).cmp(&template::creation_order(b)));
        Self {
            deployment,
            bounds: Bounds::of(deployment),
            sets: before.iter().map(|set| working_copy(set)).collect(),
            new: template::find_new(deployment, &before),
            before,
            conditions: Conditions::of(deployment, now),
        }
    }

    /// Indices of all sets but the newest, oldest first.
    pub(crate) fn old_indices(&self) -> impl Iterator<Item = usize> + use<> {
        let new = self.new;
        (0..self.sets.len()).filter(move |index| Some(*index) != new)
    }

    /// The desired replicas of all sets.
    pub(crate) fn total_replicas(&self) -> i32 {
        self.sets.iter().map(spec_replicas).sum()
    }

    pub(crate) fn old_total(&self) -> i32 {
        self.old_indices().map(|index| spec_replicas(&self.sets[index])).sum()
    }

    /// Gives a set a size, and notes the Deployment's. Returns whether the size changed.
    pub(crate) fn scale(&mut self, index: usize, to: i32) -> bool {
        let bounds = self.bounds;
        let set = &mut self.sets[index];
        let changed = spec_replicas(set) != to;
        set.spec.replicas = Some(to);
        revision::annotate_size(set, bounds);
        changed
    }

    /// Syncs the new ReplicaSet's annotations and settings, creating it if `create`. Updates the condition unless it
    /// already names this set.
    pub(crate) fn sync_newest(&mut self, create: bool) {
        let newest_other =
            self.old_indices().map(|index| revision::of(&self.sets[index].metadata)).max().unwrap_or(0);
        let created = self.new.is_none() && create;
        if created {
            self.sets.push(template::new_set(self.deployment));
            self.new = Some(self.sets.len() - 1);
        }

        let Some(new) = self.new else { return };
        revision::annotate_newest(&mut self.sets[new], self.deployment, newest_other);
        if created {
            let size = self.new_size(new);
            self.scale(new, size);
        }

        let set = &mut self.sets[new];
        let wanted = self.deployment.spec.min_ready_seconds;
        if set.spec.min_ready_seconds.unwrap_or(0) != wanted.unwrap_or(0) {
            set.spec.min_ready_seconds = wanted;
        }

        self.set_newest_condition(new, created);
    }

    fn set_newest_condition(&mut self, new: usize, created: bool) {
        let paused = self.conditions.reason(status::PROGRESSING) == status::PAUSED;
        if paused || status::progress_deadline(self.deployment).is_none() {
            return;
        }

        let set = &self.sets[new];
        let name = set.metadata.name.clone().unwrap_or_default();
        if created {
            let message = format!("Created new replica set {name:?}");
            return self.conditions.set(status::PROGRESSING, "True", status::SET_CREATED, message);
        }

        // A revision that the Deployment does not have yet: this set has just become its newest.
        let known = revision::of(&set.metadata) == revision::of(&self.deployment.metadata);
        let reported = self.conditions.get(status::PROGRESSING);
        let reported = reported.and_then(|condition| condition.message.as_deref());
        let is_reported = reported.is_some_and(|message| known || message.contains(&format!("{name:?}")));
        if !is_reported {
            let message = format!("Found new replica set {name:?}");
            self.conditions.set(status::PROGRESSING, "True", status::SET_FOUND, message);
        }
    }

    /// The new ReplicaSet's size: the desired replicas, as far as `maxSurge` allows. An old set's pods count until its
    /// status shows them removed, so the limit is never exceeded, even briefly.
    pub(crate) fn new_size(&self, new: usize) -> i32 {
        let current = spec_replicas(&self.sets[new]);
        if !self.bounds.rolling {
            return self.bounds.replicas;
        }
        if self.old_indices().any(|index| !is_observed(&self.sets[index])) {
            return current;
        }

        let existing_pods: i32 = self.sets.iter().map(expected_pods).sum();
        let headroom = self.bounds.max_pods().saturating_sub(existing_pods).max(0);
        current + headroom.min(self.bounds.replicas - current).max(0)
    }

    pub(crate) fn is_scaling(&self) -> bool {
        let active = self.sets.iter().filter(|set| spec_replicas(set) > 0);
        active.filter_map(revision::desired_replicas).any(|desired| desired != self.bounds.replicas)
    }

    /// Scales the ReplicaSets to the Deployment's size at any stage of a rollout, without advancing it.
    pub(crate) fn sync_scale(&mut self) {
        match self.only_active() {
            Some(only) => {
                self.scale(only, self.bounds.replicas);
            }
            None => self.scale_proportionally(),
        }

        // Sets that keep their size need the new size annotations too, or `is_scaling` would stay true.
        for index in 0..self.sets.len() {
            let size = spec_replicas(&self.sets[index]);
            if size > 0 {
                self.scale(index, size);
            }
        }
    }

    fn scale_proportionally(&mut self) {
        if self.new.is_some_and(|new| self.is_saturated(new)) {
            for index in self.old_indices() {
                self.scale(index, 0);
            }
            return;
        }
        if !self.bounds.rolling {
            return;
        }

        let grows = self.bounds.max_pods() > self.total_replicas();
        let mut active: Vec<usize> =
            (0..self.sets.len()).filter(|index| spec_replicas(&self.sets[*index]) > 0).collect();
        // Largest first; of equals the newer one grows first and the older one shrinks first.
        if grows {
            active.reverse();
        }
        active.stable_sort_by_key(|index| -spec_replicas(&self.sets[*index]));

        let reported = self.deployment.status.as_ref().and_then(|status| status.replicas).unwrap_or(0);
        let share = |index: &usize| {
            let set = &self.sets[*index];
            Share {
                size: spec_replicas(set),
                previous_max_replicas: revision::max_replicas(set)
                    .filter(|most| *most > 0)
                    .unwrap_or(reported),
            }
        };
        let shares: Vec<Share> = active.iter().map(share).collect();

        for (index, size) in active.into_iter().zip(proportional_sizes(self.bounds, &shares)) {
            self.scale(index, size);
        }
    }

    /// The only set with pods; with none, the newest, or else the youngest.
    fn only_active(&self) -> Option<usize> {
        let mut active = (0..self.sets.len()).filter(|index| spec_replicas(&self.sets[*index]) > 0);
        match (active.next(), active.next()) {
            (None, _) => self.new.or(self.sets.len().checked_sub(1)),
            (only, None) => only,
            _ => None,
        }
    }

    /// Whether the set alone has all the Deployment's pods available (upstream's `IsSaturated`).
    fn is_saturated(&self, index: usize) -> bool {
        let set = &self.sets[index];
        let wanted = self.bounds.replicas;
        let available = set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0);
        spec_replicas(set) == wanted && revision::desired_replicas(set) == Some(wanted) && available == wanted
    }
}
