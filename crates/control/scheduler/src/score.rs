//! The score phase. Each plugin gives every feasible node 0 to 100 points, weighted by the profile. Integer arithmetic
//! gives the same result on every platform.

use crate::cache::SchedulerCache;
use crate::fit::score_by_shape;
use crate::inter_pod::InterPodState;
use crate::pod_info::PendingPod;
use crate::profile::{MAX_SCORE, Plugin};

/// The input of a score plugin.
struct ScoreInput<'a> {
    cache: &'a SchedulerCache,
    pending: &'a PendingPod,
    inter_pod: &'a InterPodState<'a>,
    feasible: &'a [usize],
}

/// Points for each of the feasible nodes; `None` if it makes no difference.
type ScorePlugin = fn(&ScoreInput<'_>) -> Option<Vec<i64>>;

const PLUGINS: [(Plugin, ScorePlugin); 9] = [
    (Plugin::TaintToleration, taint_score),
    (Plugin::NodeAffinity, node_affinity_score),
    (Plugin::PodTopologySpread, spread_score),
    (Plugin::InterPodAffinity, affinity_score),
    (Plugin::NodeResourcesFit, allocation_score),
    (Plugin::NodeResourcesBalancedAllocation, balance_score),
    (Plugin::ImageLocality, image_locality_score),
    (Plugin::DynamicResources, subrequest_score),
    (Plugin::VolumeBinding, storage_score),
];

/// The best of the feasible slots; several if they are equally good.
pub fn best_slots(
    cache: &SchedulerCache,
    pending: &PendingPod,
    inter_pod: &InterPodState<'_>,
    feasible: &[usize],
) -> Vec<usize> {
    if feasible.len() < 2 {
        return feasible.to_vec();
    }

    let input = ScoreInput { cache, pending, inter_pod, feasible };
    let mut totals = vec![0; feasible.len()];
    for (plugin, score) in PLUGINS {
        let weight = pending.profile.weight(plugin);
        if weight == 0 {
            continue;
        }
        let Some(points) = score(&input) else { continue };
        for (total, points) in totals.iter_mut().zip(points) {
            *total += weight * points;
        }
    }

    let Some(highest) = totals.iter().max() else { return Vec::new() };
    feasible.iter().zip(&totals).filter(|(_, total)| *total == highest).map(|(slot, _)| *slot).collect()
}

impl ScoreInput<'_> {
    fn score_each(&self, value: impl Fn(usize) -> i64) -> Vec<i64> {
        self.feasible.iter().map(|slot| value(*slot)).collect()
    }
}

/// Fewer untolerated `PreferNoSchedule` taints score higher: upstream's `DefaultNormalizeScore`, reversed.
fn taint_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    let soft = input.score_each(cache.node_match(pending, |node| node.soft_taints));
    let highest = soft.iter().copied().max().filter(|highest| *highest > 0)?;
    Some(soft.into_iter().map(|soft| MAX_SCORE - soft * MAX_SCORE / highest).collect())
}

/// Preferred node affinity, the pod's and the profile's.
fn node_affinity_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    if !pending.has_node_preference && pending.profile.added_affinity.is_none() {
        return None;
    }

    let preferred = input.score_each(cache.node_match(pending, |node| node.preference));
    let highest = preferred.iter().copied().max().filter(|highest| *highest > 0)?;
    Some(preferred.into_iter().map(|preferred| preferred * MAX_SCORE / highest).collect())
}

/// The emptiest domain gets the full score, others proportionally less, and nodes without the topology labels zero.
fn spread_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let raw_scores = input.inter_pod.spread_scores(input.feasible)?;
    let highest = raw_scores.iter().flatten().copied().max()?;
    let lowest = raw_scores.iter().flatten().copied().min()?;

    let points =
        |raw: i64| if highest > 0 { MAX_SCORE * (highest + lowest - raw) / highest } else { MAX_SCORE };
    Some(raw_scores.into_iter().map(|raw| raw.map_or(0, points)).collect())
}

/// Preferred inter-pod affinity, normalized between the lowest and the highest sum.
fn affinity_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let inter_pod = input.inter_pod;
    let sums: Option<Vec<i64>> = input.feasible.iter().map(|slot| inter_pod.affinity_score(*slot)).collect();
    normalize_scores(&sums?)
}

/// Scales raw scores so that the lowest is zero and the highest is the full score; `None` if all are equal.
fn normalize_scores(raw_scores: &[i64]) -> Option<Vec<i64>> {
    let lowest = raw_scores.iter().copied().min()?;
    let highest = raw_scores.iter().copied().max()?;
    if highest == lowest {
        return None;
    }

    Some(raw_scores.iter().map(|raw| (raw - lowest) * MAX_SCORE / (highest - lowest)).collect())
}

/// The profile's resource scoring strategy.
fn allocation_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    Some(input.score_each(cache.fit(pending, |fit| fit.allocation)))
}

/// Even utilization of resources scores higher. Skipped for a pod that requests none of the balanced resources, since
/// all such pods would go to the same node.
fn balance_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    let requests = &pending.info.requests;
    let is_requested = |resource: &String| match resource.as_str() {
        "cpu" => requests.milli_cpu != 0,
        "memory" => requests.memory != 0,
        "ephemeral-storage" => requests.ephemeral_storage != 0,
        other => requests.extended.get(other).is_some_and(|amount| *amount != 0),
    };

    if !pending.profile.balanced.iter().any(is_requested) {
        return None;
    }
    Some(input.score_each(cache.fit(pending, |fit| fit.balance)))
}

fn image_locality_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, feasible, .. } = input;
    cache.images().scores(&pending.images, feasible, cache.node_count())
}

/// Nodes that can satisfy earlier `firstAvailable` subrequests are better.
fn subrequest_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    if !pending.claims_devices {
        return None;
    }

    let preferred = input.score_each(|slot| {
        let preference = cache.node(slot).map_or(0, |node| cache.dra.subrequest_score(&pending.pod, node));
        i64::try_from(preference).unwrap_or(0)
    });
    normalize_scores(&preferred)
}

/// The mean, over StorageClasses, of the score for the part of the node's storage that the pod's unbound PVCs would take.
fn storage_score(input: &ScoreInput<'_>) -> Option<Vec<i64>> {
    let ScoreInput { cache, pending, .. } = input;
    if pending.info.claims.is_empty() {
        return None;
    }

    Some(input.score_each(|slot| {
        let Some(node) = cache.node(slot) else { return 0 };
        let mut sum = 0;
        let mut classes = 0;
        for usage in cache.volumes().usage_by_class(pending, node).into_values() {
            sum += score_by_shape(&pending.profile.storage_shape, usage.requested, usage.capacity);
            classes += 1;
        }
        if classes == 0 { 0 } else { (sum + classes / 2) / classes }
    }))
}
