//! The InterPodAffinity and PodTopologySpread plugins. Matching pods are counted by topology domain once per scheduling
//! cycle; each node then costs a few array accesses.

use k8s_openapi::api::core::v1::Node;
use pod_rules::{affinity, taints};

use crate::cache::SchedulerCache;
use crate::constraints::{AffinityTerm, PodIdentity, Spread};
use crate::pod_info::PendingPod;
use crate::reject::PodConflict;
use crate::topology_index::{PodCounts, Topology};

/// Pod counts by topology domain.
struct DomainCounts<'a> {
    topology: &'a Topology,
    counts: Vec<i64>,
}

impl<'a> DomainCounts<'a> {
    fn new(topology: &'a Topology) -> Self {
        Self { topology, counts: vec![0; topology.bound()] }
    }

    fn add(&mut self, slots: &PodCounts, weight: i64) {
        for (slot, pods) in slots {
            if let Some(value) = self.topology.value(*slot) {
                self.counts[value] = self.counts[value].saturating_add(pods.saturating_mul(weight));
            }
        }
    }

    fn at(&self, slot: usize) -> Option<i64> {
        self.topology.value(slot).map(|value| self.counts[value])
    }
}

/// A spread constraint and the current distribution of its pods.
struct SpreadState<'a> {
    spread: &'a Spread,
    pods: DomainCounts<'a>,
    /// The pod count of the emptiest domain.
    least: i64,
    /// 1 if the pod matches its own selector.
    own: i64,
    /// The weight of a pod, in thousandths.
    weight: i64,
}

/// The pre-filter and pre-score state of both plugins for one pod.
#[derive(Default)]
pub struct InterPodState<'a> {
    affinity_terms: Vec<DomainCounts<'a>>,
    /// No pod matches the affinity terms yet, but the pod itself does: it may be the first of its group.
    first: bool,
    anti_affinity: Vec<DomainCounts<'a>>,
    others: Vec<DomainCounts<'a>>,
    spread: Vec<SpreadState<'a>>,
    preferred_terms: Vec<DomainCounts<'a>>,
    soft_spread: Vec<SpreadState<'a>>,
}

impl<'a> InterPodState<'a> {
    /// Counts the matching pods. Call [`SchedulerCache::learn`] first.
    pub fn of(cache: &'a SchedulerCache, pending: &'a PendingPod) -> Self {
        let (pod_index, own) = (cache.pod_index(), &*pending.usage.identity);
        let mut inter_pod = Self::default();
        let mine = pod_index.namespace(&own.namespace);
        for (term, slots) in pod_index.anti_affinity().filter(|(term, _)| term.matches_pod(own, mine)) {
            inter_pod.others.extend(sum(cache, &term.topology, [(slots, 1)]));
        }
        let profile = &pending.profile;
        let needs = pod_index.affinity_terms().map(|(term, slots)| (term, profile.hard_affinity, slots));
        let preferred_terms = pod_index.preferred_terms().filter(|_| !profile.ignores_preferred).chain(needs);
        for (term, weight, slots) in preferred_terms.filter(|(term, ..)| term.matches_pod(own, mine)) {
            inter_pod.preferred_terms.extend(sum(cache, &term.topology, [(slots, weight)]));
        }
        let (spread, soft_spread) = pending.spreads();
        let domains = |all: &'a [Spread]| {
            all.iter().filter_map(|one| SpreadState::of(cache, pending, all, one)).collect::<Vec<_>>()
        };
        (inter_pod.spread, inter_pod.soft_spread) = (domains(spread), domains(soft_spread));
        let Some(constraints) = pending.usage.constraints.as_deref() else { return inter_pod };
        let matched = |term: &AffinityTerm| {
            let matches_pod = |pod: &PodIdentity| term.matches_pod(pod, pod_index.namespace(&pod.namespace));
            pod_index
                .groups()
                .filter(|(pod, _)| matches_pod(pod))
                .map(|(_, slots)| (slots, 1))
                .collect::<Vec<_>>()
        };
        for term in &constraints.anti_affinity {
            inter_pod.anti_affinity.extend(sum(cache, &term.topology, matched(term)));
        }
        for (term, weight) in &constraints.preferred_terms {
            let pods = matched(term).into_iter().map(|(slots, _)| (slots, *weight));
            inter_pod.preferred_terms.extend(sum(cache, &term.topology, pods));
        }
        inter_pod.count_affinity(cache, &constraints.affinity_terms, own);
        inter_pod
    }

    /// A pod counts towards a required affinity term only if it matches all of them.
    fn count_affinity(
        &mut self,
        cache: &'a SchedulerCache,
        affinity_terms: &[std::sync::Arc<AffinityTerm>],
        own: &PodIdentity,
    ) {
        let pod_index = cache.pod_index();
        let wanted = |pod: &PodIdentity| {
            let namespace = pod_index.namespace(&pod.namespace);
            affinity_terms.iter().all(|term| term.matches_pod(pod, namespace))
        };
        let matching: Vec<_> =
            pod_index.groups().filter(|(pod, _)| wanted(pod)).map(|(_, slots)| (slots, 1)).collect();
        self.affinity_terms = affinity_terms
            .iter()
            .filter_map(|term| sum(cache, &term.topology, matching.iter().copied()))
            .collect();
        let no_match = self.affinity_terms.iter().all(|one| one.counts.iter().all(|count| *count == 0));
        self.first = no_match && !affinity_terms.is_empty() && wanted(own);
    }

    /// Whether the pod has hard spread constraints.
    pub fn has_spread(&self) -> bool {
        !self.spread.is_empty()
    }

    /// Whether required affinity or anti-affinity applies, the pod's own or that of scheduled pods.
    pub fn has_affinity(&self) -> bool {
        !(self.affinity_terms.is_empty() && self.anti_affinity.is_empty() && self.others.is_empty())
    }

    /// The spread constraint that rejects a node.
    pub fn against_spread(&self, slot: usize) -> Option<PodConflict> {
        for domains in &self.spread {
            match domains.pods.topology.value(slot) {
                None => return Some(PodConflict::SpreadLabel),
                Some(value) if domains.too_many(value) => return Some(PodConflict::Spread),
                Some(_) => {}
            }
        }
        None
    }

    /// The affinity rule that rejects a node, in the order of upstream's messages.
    pub fn against_affinity(&self, slot: usize) -> Option<PodConflict> {
        // A node without the topology label never matches, not even for the first pod of a group.
        let unmatched = |one: &DomainCounts<'_>| one.at(slot).is_none_or(|count| count == 0 && !self.first);
        let some = |one: &DomainCounts<'_>| one.at(slot).is_some_and(|count| count > 0);
        if self.affinity_terms.iter().any(unmatched) {
            Some(PodConflict::Affinity)
        } else if self.anti_affinity.iter().any(some) {
            Some(PodConflict::AntiAffinity)
        } else if self.others.iter().any(some) {
            Some(PodConflict::ExistingAntiAffinity)
        } else {
            None
        }
    }

    /// The sum of preferred affinity weights for a node; `None` without preferred terms.
    pub fn affinity_score(&self, slot: usize) -> Option<i64> {
        (!self.preferred_terms.is_empty())
            .then(|| self.preferred_terms.iter().filter_map(|one| one.at(slot)).sum())
    }

    /// Whether the pod has soft spread constraints.
    pub fn has_soft_spread(&self) -> bool {
        !self.soft_spread.is_empty()
    }

    /// The raw spread score of a node in thousandths, lower being better; `None` if it lacks a required topology label.
    pub fn spread_score(&self, slot: usize) -> Option<i64> {
        self.soft_spread.iter().map(|domains| domains.spread_score(slot)).sum()
    }
}

fn sum<'a, 's>(
    cache: &'a SchedulerCache,
    label: &str,
    pods: impl IntoIterator<Item = (&'s PodCounts, i64)>,
) -> Option<DomainCounts<'a>> {
    let mut sum = DomainCounts::new(cache.pod_index().topology(label)?);
    pods.into_iter().for_each(|(slots, weight)| sum.add(slots, weight));
    Some(sum)
}

impl<'a> SpreadState<'a> {
    /// Counts pods of the same namespace on eligible nodes: those that have all topology labels and pass the inclusion
    /// policies.
    fn of(
        cache: &'a SchedulerCache,
        pending: &PendingPod,
        all: &[Spread],
        spread: &'a Spread,
    ) -> Option<Self> {
        let pod_index = cache.pod_index();
        let own = &*pending.usage.identity;
        let topology = pod_index.topology(&spread.topology)?;
        // Ineligible nodes go into domain 0, like nodes without the label.
        let mut values = topology.column().to_vec();
        let others = all.iter().filter(|other| !spread.lenient && other.topology != spread.topology);
        for label in others.filter_map(|other| pod_index.topology(&other.topology)) {
            rule_out(&mut values, |slot| label.value(slot).is_none());
        }
        if spread.honors_taints || pending.selective {
            rule_out(&mut values, |slot| !cache.node(slot).is_some_and(|node| counts(spread, pending, node)));
        }
        let mut known = vec![false; topology.bound()];
        values.iter().for_each(|value| known[*value] = *value > 0);
        let mut pods = DomainCounts::new(topology);
        for (_, slots) in pod_index.groups_in(&own.namespace).filter(|(pod, _)| spread.counts(pod, own)) {
            for (slot, count) in slots {
                pods.counts[values.get(*slot).copied().unwrap_or(0)] += count;
            }
        }
        let domains = known.iter().filter(|known| **known).count();
        let inside = pods.counts.iter().zip(&known).filter(|(_, known)| **known).map(|(count, _)| *count);
        let least = if domains < spread.min_domains { 0 } else { inside.min().unwrap_or(0) };
        let own = i64::from(spread.counts(own, own));
        // With few domains (zones) a pod weighs less than with many (hosts).
        Some(Self { spread, pods, least, own, weight: log(domains + 2) })
    }

    fn too_many(&self, value: usize) -> bool {
        self.pods.counts[value] + self.own - self.least > self.spread.max_skew
    }

    fn spread_score(&self, slot: usize) -> Option<i64> {
        let Some(count) = self.pods.at(slot) else { return self.spread.lenient.then_some(0) };
        Some(count.saturating_mul(self.weight) + (self.spread.max_skew - 1) * 1000)
    }
}

fn rule_out(values: &mut [usize], out: impl Fn(usize) -> bool) {
    values.iter_mut().enumerate().filter(|(slot, _)| out(*slot)).for_each(|(_, value)| *value = 0);
}

/// Whether a node passes the constraint's inclusion policies.
fn counts(spread: &Spread, pending: &PendingPod, node: &Node) -> bool {
    let allowed =
        !spread.honors_affinity || !pending.selective || affinity::matches_required(&pending.pod, node);
    let found = || node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    allowed && (!spread.honors_taints || taints::untolerated(&pending.pod, found(), &hard).is_none())
}

/// The natural logarithm in thousandths. Integer arithmetic gives the same result on every platform.
fn log(number: usize) -> i64 {
    /// The logarithm of two in millionths.
    const LN_2: i64 = 693_147;
    let whole = number.max(1).ilog2();
    // The rest of the binary logarithm in 1024ths, a bit at a time, by squaring.
    let mut rest = (number.max(1) as u128) << (64 - whole);
    let mut part = 0;
    for _ in 0..10 {
        rest = (rest >> 32) * (rest >> 32);
        part *= 2;
        if rest >= 2 << 64 {
            rest >>= 1;
            part += 1;
        }
    }
    (i64::from(whole) * 1024 + part) * LN_2 / 1024 / 1000
}

#[cfg(test)]
mod tests {
    #[test]
    fn logarithms() {
        for (number, expected) in [(1, 0), (2, 693), (3, 1098), (5, 1609), (10, 2302), (5002, 8517)] {
            assert!((super::log(number) - expected).abs() <= 1, "{number}: {}", super::log(number));
        }
    }
}
