//! The InterPodAffinity and PodTopologySpread plugins. Matching pods are counted by topology domain once per scheduling
//! cycle; each node then costs a few array accesses.

use k8s_openapi::api::core::v1::Node;
use pod_rules::{affinity, taints};

use crate::cache::SchedulerCache;
use crate::constraints::{AffinityTerm, PodIdentity, Spread};
use crate::pod_info::PendingPod;
use crate::reject::PodConflict;
use crate::topology_index::{PodCounts, TermRole, Topology};

/// Beyond this many domains, a pod weighs no more in the spread score.
const MAX_WEIGHED_DOMAINS: usize = 100;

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
    /// Whether a preference draws the pod to the domains of other pods.
    attracted: bool,
}

impl<'a> InterPodState<'a> {
    /// Counts the matching pods. Call [`SchedulerCache::learn`] first.
    pub fn of(cache: &'a SchedulerCache, pending: &'a PendingPod) -> Self {
        let (pod_index, own) = (cache.pod_index(), &*pending.usage.identity);
        let mut inter_pod = Self::default();
        let mine = pod_index.namespace(&own.namespace);
        let profile = &pending.profile;
        let terms = pod_index.candidate_terms(own).into_iter();
        for (term, role, slots) in terms.filter(|(term, ..)| term.matches_pod(own, mine)) {
            match role {
                TermRole::AntiAffinity => inter_pod.others.extend(sum(cache, &term.topology, [(slots, 1)])),
                TermRole::Affinity => inter_pod.prefer(cache, term, vec![slots], profile.hard_affinity),
                TermRole::Preferred(_) if profile.ignores_preferred => {}
                TermRole::Preferred(weight) => inter_pod.prefer(cache, term, vec![slots], weight),
            }
        }
        let (spread, soft_spread) = pending.spreads();
        let domains = |all: &'a [Spread], hard: bool| {
            all.iter().filter_map(|one| SpreadState::of(cache, pending, all, one, hard)).collect::<Vec<_>>()
        };
        (inter_pod.spread, inter_pod.soft_spread) = (domains(spread, true), domains(soft_spread, false));
        let Some(constraints) = pending.usage.constraints.as_deref() else { return inter_pod };
        let matched = |term: &AffinityTerm| {
            let groups = pod_index.candidates_for(term).into_iter();
            let groups = groups.filter(|(pod, _)| term.matches_pod(pod, pod_index.namespace(&pod.namespace)));
            groups.map(|(_, slots)| slots).collect::<Vec<_>>()
        };
        for term in &constraints.anti_affinity {
            let pods = matched(term).into_iter().map(|slots| (slots, 1));
            inter_pod.anti_affinity.extend(sum(cache, &term.topology, pods));
        }
        for (term, weight) in &constraints.preferred_terms {
            inter_pod.prefer(cache, term, matched(term), *weight);
        }
        inter_pod.count_affinity(cache, &constraints.affinity_terms, own);
        inter_pod
    }

    fn prefer(&mut self, cache: &'a SchedulerCache, term: &AffinityTerm, pods: Vec<&PodCounts>, weight: i64) {
        self.attracted |= weight > 0 && !pods.is_empty();
        self.preferred_terms.extend(sum(
            cache,
            &term.topology,
            pods.into_iter().map(|slots| (slots, weight)),
        ));
    }

    /// Whether a preference draws the pod to the domains of other pods, which may be few.
    pub fn is_attracted(&self) -> bool {
        self.attracted
    }

    /// A pod counts towards a required affinity term only if it matches all of them.
    fn count_affinity(
        &mut self,
        cache: &'a SchedulerCache,
        affinity_terms: &[std::sync::Arc<AffinityTerm>],
        own: &PodIdentity,
    ) {
        let Some(first) = affinity_terms.first() else { return };
        let pod_index = cache.pod_index();
        let wanted = |pod: &PodIdentity| {
            let namespace = pod_index.namespace(&pod.namespace);
            affinity_terms.iter().all(|term| term.matches_pod(pod, namespace))
        };
        let matching: Vec<_> = pod_index
            .candidates_for(first)
            .into_iter()
            .filter(|(pod, _)| wanted(pod))
            .map(|(_, slots)| (slots, 1))
            .collect();
        self.affinity_terms = affinity_terms
            .iter()
            .filter_map(|term| sum(cache, &term.topology, matching.iter().copied()))
            .collect();
        let no_match = self.affinity_terms.iter().all(|one| one.counts.iter().all(|count| *count == 0));
        self.first = no_match && wanted(own);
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
        hard: bool,
    ) -> Option<Self> {
        let pod_index = cache.pod_index();
        let own = &*pending.usage.identity;
        let topology = pod_index.topology(&spread.topology)?;
        let others = all.iter().filter(|other| !spread.lenient && other.topology != spread.topology);
        let others: Vec<&Topology> = others.filter_map(|other| pod_index.topology(&other.topology)).collect();
        let restricted = spread.honors_taints || pending.selective;
        let is_eligible = |slot: usize| {
            others.iter().all(|other| other.value(slot).is_some())
                && (!restricted || cache.node(slot).is_some_and(|node| counts(spread, pending, node)))
        };
        let mut pods = DomainCounts::new(topology);
        let groups = pod_index.candidates_for_spread(spread, own).into_iter();
        for (slot, count) in groups.filter(|(pod, _)| spread.counts(pod, own)).flat_map(|(_, slots)| slots) {
            if let Some(value) = topology.value(*slot).filter(|_| is_eligible(*slot)) {
                pods.counts[value] += count;
            }
        }
        let (mut domains, mut least) = (0, i64::MAX);
        for (value, _) in topology.domains().filter(|(_, slots)| slots.iter().any(|slot| is_eligible(*slot)))
        {
            (domains, least) = (domains + 1, least.min(pods.counts[value]));
            // Only a hard constraint reads the minimum, and none is below zero.
            if domains >= MAX_WEIGHED_DOMAINS && (!hard || least == 0) {
                break;
            }
        }
        let least = if domains < spread.min_domains.max(1) { 0 } else { least };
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
