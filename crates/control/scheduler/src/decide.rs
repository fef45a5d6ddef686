//! One scheduling cycle: the best nodes for a pod, or why there is none. In a large cluster the search stops at enough
//! feasible nodes. If there is none, the first filter that rejects each node is recorded.

use std::collections::{BTreeMap, BTreeSet};

use small_code::{CollectBTree, StableSort};

use crate::cache::SchedulerCache;
use crate::dra::Shortfall;
use crate::filter::feasible_nodes;
use crate::inter_pod::InterPodState;
use crate::nominations::NominatedSlots;
use crate::pod_info::PendingPod;
use crate::preempt::Preemption;
use crate::profile::{Plugin, Strategy};
use crate::reject::Reject;
use crate::scatter::scattered;
use crate::score;

/// The search continues at least until this many nodes are feasible, as upstream's does.
const MIN_NODES_TO_SCORE: usize = 100;

/// The result of a scheduling cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The best slots, all with the same score.
    Assign(Vec<usize>),
    /// The pod is unschedulable.
    Refuse(FitError),
}

/// Why a pod is unschedulable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FitError {
    /// The slot of every node, and the first filter that rejected it.
    pub nodes: Vec<(usize, Reject)>,
}

/// Filters and scores nodes for a pod. Call [`SchedulerCache::begin_cycle`] first.
pub fn decide(cache: &SchedulerCache, pending: &PendingPod) -> Decision {
    decide_with(cache, pending, &NominatedSlots::default(), || {})
}

/// As [`decide`], but with nominations: the pod's own node wins if it is feasible. `before_scoring` is called if nodes are scored.
pub fn decide_with(
    cache: &SchedulerCache,
    pending: &PendingPod,
    nominated: &NominatedSlots,
    before_scoring: impl FnOnce(),
) -> Decision {
    let inter_pod = InterPodState::of(cache, pending);
    let feasible = find_feasible_slots(cache, pending, &inter_pod, nominated);
    if feasible.is_empty() {
        let mut nodes = rejected_nodes(cache, pending);
        nodes.extend(nominated.reserved.clone());
        nodes.stable_sort_by_key(|(slot, _)| *slot);
        return Decision::Refuse(FitError { nodes });
    }

    // Pods may have been preempted for it there, so upstream's `evaluateNominatedNode` skips scoring too.
    if let Some(own) = nominated.own
        && feasible.contains(&own)
    {
        return Decision::Assign(vec![own]);
    }

    before_scoring();
    Decision::Assign(score::best_slots(cache, pending, &inter_pod, &feasible))
}

/// How many feasible nodes are enough. Without a configured percentage, all are scored if a few may be far better than
/// the rest: those that the pod prefers, or the fullest when nodes are packed.
fn nodes_to_score(cache: &SchedulerCache, pending: &PendingPod, inter_pod: &InterPodState<'_>) -> usize {
    let profile = &pending.profile;
    let prefers = pending.has_node_preference || profile.added_affinity.is_some() || inter_pod.is_attracted();
    match profile.percentage_to_score {
        // An error about its devices on one node keeps the pod off all.
        _ if cache.needs_devices(pending) => cache.slot_count(),
        0 if prefers || profile.strategy != Strategy::LeastAllocated => cache.slot_count(),
        percentage => (cache.node_count() * percentage / 100).max(MIN_NODES_TO_SCORE),
    }
}

/// Enough feasible slots to choose from, the pod's nominated one among them if it is feasible. Empty only if there is none.
pub fn find_feasible_slots(
    cache: &SchedulerCache,
    pending: &PendingPod,
    inter_pod: &InterPodState<'_>,
    nominated: &NominatedSlots,
) -> Vec<usize> {
    let feasible_among = |slots: &mut dyn Iterator<Item = usize>| {
        let mut feasible = feasible_nodes(cache, Vec::from_iter(slots), pending, inter_pod, |_, _| {});
        if !nominated.reserved.is_empty() {
            feasible.retain(|slot| !nominated.reserved.contains_key(slot));
        }
        feasible
    };

    // A pod that names its nodes, as those of a DaemonSet do, needs no search (upstream's `PreFilterResult`).
    if let Some(names) = &pending.node_names
        && pending.profile.has_filter(Plugin::NodeAffinity)
    {
        let slots: BTreeSet<usize> = names.iter().filter_map(|name| cache.slot(name)).collect_btree();
        return feasible_among(&mut slots.into_iter());
    }

    let enough = nodes_to_score(cache, pending, inter_pod);
    if enough >= cache.slot_count() {
        return feasible_among(&mut (0..cache.slot_count()));
    }

    // Each cycle starts elsewhere so that all nodes get their turn, as in upstream's
    // `findNodesThatPassFilters`.
    let mut feasible = feasible_among(&mut nominated.own.into_iter());
    let mut order = scattered(cache.slot_count(), cache.cycle().wrapping_mul(enough));
    while feasible.len() < enough && order.len() > 0 {
        feasible.extend(feasible_among(&mut order.by_ref().take(enough)));
    }
    feasible
}

/// The nodes that cannot run a pod and why, even if others can.
pub fn rejected_nodes(cache: &SchedulerCache, pending: &PendingPod) -> Vec<(usize, Reject)> {
    let inter_pod = InterPodState::of(cache, pending);
    let mut rejections = Vec::new();
    feasible_nodes(cache, 0..cache.slot_count(), pending, &inter_pod, |slot, reject| {
        rejections.push((slot, reject))
    });
    rejections.stable_sort_by_key(|(slot, _)| *slot);
    rejections
}

impl FitError {
    /// Why the nodes that passed all other filters cannot provide the pod's devices.
    pub fn shortfalls(&self) -> impl Iterator<Item = &Shortfall> {
        self.nodes.iter().filter_map(|(_, reject)| match reject {
            Reject::Devices(shortfall) => Some(shortfall),
            _ => None,
        })
    }

    /// The message of the `FailedScheduling` event and the `PodScheduled` condition.
    pub fn message(&self, pending: &PendingPod, preemption: &Preemption) -> String {
        if self.nodes.is_empty() {
            return "no nodes available to schedule pods".to_owned();
        }

        let filters = match self.nodes.first() {
            // The reason is the same for all nodes.
            Some((_, Reject::PreFilter(reason))) => reason.clone(),
            _ => {
                let reasons = self.nodes.iter().flat_map(|(_, reject)| reject.reasons(pending));
                histogram(reasons.map(std::borrow::Cow::into_owned))
            }
        };
        let total = self.nodes.len();
        let mut message = format!("0/{total} nodes are available: {filters}.");

        // Upstream's `FitError` appends the messages of the PostFilter plugins: DynamicResources, then
        // DefaultPreemption.
        let needs_devices = pending.claims_devices || self.shortfalls().next().is_some();
        let has_claims = needs_devices && !matches!(self.nodes[0], (_, Reject::PreFilter(_)));
        let claims = if has_claims { "still not schedulable" } else { "no new claims to deallocate" };
        match preemption {
            Preemption::Victims { .. } => {}
            Preemption::Off => message.push_str(&format!(" {claims}")),
            Preemption::NotEligible(reason) => message.push_str(&format!(" {claims}, preemption: {reason}")),
            Preemption::Hopeless(outcomes) => {
                let outcomes = histogram(outcomes.iter().cloned());
                message
                    .push_str(&format!(" {claims}, preemption: 0/{total} nodes are available: {outcomes}."));
            }
        }
        message
    }
}

/// Counts each text as upstream does: the count first, sorted as text.
fn histogram(texts: impl IntoIterator<Item = String>) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for text in texts {
        *counts.entry(text).or_default() += 1;
    }

    let mut lines: Vec<String> = counts.into_iter().map(|(text, count)| format!("{count} {text}")).collect();
    lines.stable_sort();
    lines.join(", ")
}
