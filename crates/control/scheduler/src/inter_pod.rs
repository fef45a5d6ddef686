//! The InterPodAffinity and PodTopologySpread plugins. Matching pods are counted by topology domain once per scheduling
//! cycle; each node then costs a few array accesses.

use k8s_openapi::api::core::v1::Node;
use pod_rules::{affinity, taints};
use small_code::StableSort;

use crate::cache::SchedulerCache;
use crate::constraints::{AffinityTerm, Peers, PodIdentity, Spread};
use crate::pod_info::PendingPod;
use crate::reject::PodConflict;
use crate::topology_index::{ExistingTerm, PodCounts, TermRole, Topology};

/// Pod counts by topology domain.
struct DomainCounts<'a> {
    topology: &'a Topology,
    counts: Vec<i64>,
}

impl<'a> DomainCounts<'a> {
    fn new(topology: &'a Topology) -> Self {
        Self { topology, counts: vec![0; topology.domain_limit()] }
    }

    fn add(&mut self, slots: &PodCounts, weight: i64) {
        for (slot, pods) in slots {
            if let Some(domain) = self.topology.domain_of(*slot) {
                self.counts[domain] = self.counts[domain].saturating_add(pods.saturating_mul(weight));
            }
        }
    }

    fn at(&self, slot: usize) -> Option<i64> {
        self.topology.domain_of(slot).map(|domain| self.counts[domain])
    }
}

/// A spread constraint and the current distribution of its pods.
struct SpreadState<'a> {
    spread: &'a Spread,
    pods: DomainCounts<'a>,
    /// The pod count of the emptiest domain. Only computed for a hard constraint.
    min_count: i64,
    /// 1 if the pod matches its own selector.
    self_match: i64,
}

/// The pre-filter and pre-score state of both plugins for one pod.
#[derive(Default)]
pub struct InterPodState<'a> {
    affinity_terms: Vec<DomainCounts<'a>>,
    /// No pod matches the affinity terms yet, but the pod itself does: it may be the first of its group.
    is_first_of_group: bool,
    anti_affinity: Vec<DomainCounts<'a>>,
    existing_anti_affinity: Vec<DomainCounts<'a>>,
    spread: Vec<SpreadState<'a>>,
    preferred_terms: Vec<DomainCounts<'a>>,
    soft_spread: Vec<SpreadState<'a>>,
    /// Whether a preference draws the pod to the domains of other pods.
    attracted: bool,
}

impl<'a> InterPodState<'a> {
    /// Counts the matching pods. Call [`SchedulerCache::begin_cycle`] first.
    pub fn of(cache: &'a SchedulerCache, pending: &'a PendingPod) -> Self {
        let existing = existing_terms(cache, &pending.info.identity);
        let mut inter_pod = Self::of_required(cache, pending, &existing);
        inter_pod.count_preferred(cache, pending, &existing);
        inter_pod.soft_spread = SpreadState::all_of(cache, pending, pending.soft_spreads());
        inter_pod
    }

    /// As [`InterPodState::of`], without what only scoring reads.
    pub(crate) fn for_filters(cache: &'a SchedulerCache, pending: &'a PendingPod) -> Self {
        Self::of_required(cache, pending, &existing_terms(cache, &pending.info.identity))
    }

    fn of_required(
        cache: &'a SchedulerCache,
        pending: &'a PendingPod,
        existing: &[ExistingTerm<'_>],
    ) -> Self {
        let spread = SpreadState::all_of(cache, pending, pending.hard_spreads());
        let mut inter_pod = Self { spread, ..Self::default() };

        // Anti-affinity works both ways: that of a scheduled pod also keeps out a pod without any
        // constraints.
        for ExistingTerm { term, slots, .. } in
            existing.iter().filter(|existing| existing.role == TermRole::AntiAffinity)
        {
            inter_pod.existing_anti_affinity.extend(count_by_domain(cache, &term.topology, [(*slots, 1)]));
        }

        let Some(constraints) = pending.info.constraints.as_deref() else { return inter_pod };
        for term in &constraints.anti_affinity {
            let pods = matching_pods(cache, term).into_iter().map(|slots| (slots, 1));
            inter_pod.anti_affinity.extend(count_by_domain(cache, &term.topology, pods));
        }
        inter_pod.count_affinity(cache, &constraints.affinity_terms, &pending.info.identity);
        inter_pod
    }

    fn count_preferred(
        &mut self,
        cache: &'a SchedulerCache,
        pending: &PendingPod,
        existing: &[ExistingTerm<'_>],
    ) {
        let own_terms = pending.info.constraints.as_deref().map_or(&[][..], |own| &own.preferred_terms);
        // Despite its name, the setting only skips the scoring of pods that have no preference themselves.
        if pending.profile.ignores_preferred && own_terms.is_empty() {
            return;
        }

        for &ExistingTerm { term, role, slots } in existing {
            match role {
                TermRole::AntiAffinity => {}
                TermRole::Affinity => {
                    self.add_preferred_term(cache, term, vec![slots], pending.profile.hard_affinity_weight)
                }
                TermRole::Preferred(weight) => self.add_preferred_term(cache, term, vec![slots], weight),
            }
        }
        for (term, weight) in own_terms {
            self.add_preferred_term(cache, term, matching_pods(cache, term), *weight);
        }
    }

    fn add_preferred_term(
        &mut self,
        cache: &'a SchedulerCache,
        term: &AffinityTerm,
        pods: Vec<&PodCounts>,
        weight: i64,
    ) {
        self.attracted |= weight > 0 && !pods.is_empty();
        self.preferred_terms.extend(count_by_domain(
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
            let namespace = pod_index.namespace_labels(&pod.namespace);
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
            .filter_map(|term| count_by_domain(cache, &term.topology, matching.iter().copied()))
            .collect();

        // Otherwise pods with affinity to each other could never start; see upstream's `satisfyPodAffinity`.
        let no_match =
            self.affinity_terms.iter().all(|domains| domains.counts.iter().all(|count| *count == 0));
        self.is_first_of_group = no_match && wanted(own);
    }

    /// Whether the pod has hard spread constraints.
    pub fn has_spread(&self) -> bool {
        !self.spread.is_empty()
    }

    /// Whether required affinity or anti-affinity applies, the pod's own or that of scheduled pods.
    pub fn has_affinity(&self) -> bool {
        !(self.affinity_terms.is_empty()
            && self.anti_affinity.is_empty()
            && self.existing_anti_affinity.is_empty())
    }

    /// The spread constraint that rejects a node.
    pub fn spread_conflict(&self, slot: usize) -> Option<PodConflict> {
        for domains in &self.spread {
            match domains.pods.topology.domain_of(slot) {
                None => return Some(PodConflict::SpreadLabel),
                Some(domain) if domains.exceeds_max_skew(domain) => return Some(PodConflict::Spread),
                Some(_) => {}
            }
        }
        None
    }

    /// The affinity rule that rejects a node, in the order of upstream's messages.
    pub fn affinity_conflict(&self, slot: usize) -> Option<PodConflict> {
        // A node without the topology label never matches, not even for the first pod of a group.
        let unmatched = |domains: &DomainCounts<'_>| {
            domains.at(slot).is_none_or(|count| count == 0 && !self.is_first_of_group)
        };
        let has_match = |domains: &DomainCounts<'_>| domains.at(slot).is_some_and(|count| count > 0);

        if self.affinity_terms.iter().any(unmatched) {
            Some(PodConflict::Affinity)
        } else if self.anti_affinity.iter().any(has_match) {
            Some(PodConflict::AntiAffinity)
        } else if self.existing_anti_affinity.iter().any(has_match) {
            Some(PodConflict::ExistingAntiAffinity)
        } else {
            None
        }
    }

    /// The sum of preferred affinity weights for a node; `None` without preferred terms.
    pub fn affinity_score(&self, slot: usize) -> Option<i64> {
        if self.preferred_terms.is_empty() {
            return None;
        }
        Some(self.preferred_terms.iter().filter_map(|domains| domains.at(slot)).sum())
    }

    /// The raw spread score of each feasible node, lower being better, or `None` for a node that lacks a required
    /// topology label. `None` without soft constraints.
    pub fn spread_scores(&self, feasible: &[usize]) -> Option<Vec<Option<i64>>> {
        if self.soft_spread.is_empty() {
            return None;
        }

        let is_scored = |slot: usize| {
            self.soft_spread.iter().all(|state| state.spread.lenient || state.pods.at(slot).is_some())
        };
        let scored: Vec<usize> = feasible.iter().copied().filter(|slot| is_scored(*slot)).collect();
        let weights: Vec<i64> = self.soft_spread.iter().map(|state| state.pod_weight(&scored)).collect();

        let score = |slot: usize| {
            let parts = self.soft_spread.iter().zip(&weights);
            let thousandths: i64 = parts.map(|(state, weight)| state.score(slot, *weight)).sum();
            (thousandths + 500) / 1000
        };
        Some(feasible.iter().map(|slot| is_scored(*slot).then(|| score(*slot))).collect())
    }
}

/// The terms of scheduled pods that match a pod.
fn existing_terms<'a>(cache: &'a SchedulerCache, pod: &PodIdentity) -> Vec<ExistingTerm<'a>> {
    let namespace = cache.pod_index().namespace_labels(&pod.namespace);
    let mut terms = cache.pod_index().candidate_terms(pod);
    terms.retain(|existing| existing.term.matches_pod(pod, namespace));
    terms
}

/// Where the scheduled pods are that a term matches.
fn matching_pods<'a>(cache: &'a SchedulerCache, term: &AffinityTerm) -> Vec<&'a PodCounts> {
    let pod_index = cache.pod_index();
    let groups = pod_index.candidates_for(term).into_iter();
    let groups = groups.filter(|(pod, _)| term.matches_pod(pod, pod_index.namespace_labels(&pod.namespace)));
    groups.map(|(_, slots)| slots).collect()
}

fn count_by_domain<'a, 's>(
    cache: &'a SchedulerCache,
    label: &str,
    pods: impl IntoIterator<Item = (&'s PodCounts, i64)>,
) -> Option<DomainCounts<'a>> {
    let mut sum = DomainCounts::new(cache.pod_index().topology(label)?);
    for (slots, weight) in pods {
        sum.add(slots, weight);
    }
    Some(sum)
}

impl<'a> SpreadState<'a> {
    /// The states of those constraints that apply to the pod.
    fn all_of(cache: &'a SchedulerCache, pending: &PendingPod, all: &'a [Spread]) -> Vec<Self> {
        let state = |spread| {
            let peers = cache.pod_index().peers(spread, &pending.info.identity)?;
            Self::of(cache, pending, all, spread, &peers)
        };
        all.iter().filter_map(state).collect()
    }

    /// Counts the peers on eligible nodes: those that have all topology labels and pass the inclusion policies.
    fn of(
        cache: &'a SchedulerCache,
        pending: &PendingPod,
        all: &[Spread],
        spread: &'a Spread,
        peers: &Peers<'_>,
    ) -> Option<Self> {
        let pod_index = cache.pod_index();
        let topology = pod_index.topology(&spread.topology)?;

        let other_topologies =
            all.iter().filter(|other| !spread.lenient && other.topology != spread.topology);
        let other_topologies: Vec<&Topology> =
            other_topologies.filter_map(|other| pod_index.topology(&other.topology)).collect();
        let restricted = spread.honors_taints || pending.has_node_constraints;
        let is_eligible = |slot: usize| {
            other_topologies.iter().all(|other| other.domain_of(slot).is_some())
                && (!restricted
                    || cache.node(slot).is_some_and(|node| is_node_included(spread, pending, node)))
        };

        let mut pods = DomainCounts::new(topology);
        let groups = pod_index.candidates_among(peers).into_iter();
        for (slot, count) in groups.filter(|(pod, _)| peers.contains(pod)).flat_map(|(_, slots)| slots) {
            if let Some(domain) = topology.domain_of(*slot)
                && is_eligible(*slot)
            {
                pods.counts[domain] += count;
            }
        }

        let min_count = if spread.is_hard {
            let eligible =
                topology.domains().filter(|(_, slots)| slots.iter().any(|slot| is_eligible(*slot)));
            global_minimum(eligible.map(|(domain, _)| pods.counts[domain]), spread.min_domains)
        } else {
            0
        };
        let self_match = i64::from(peers.contains(&pending.info.identity));
        Some(Self { spread, pods, min_count, self_match })
    }

    fn exceeds_max_skew(&self, domain: usize) -> bool {
        self.pods.counts[domain] + self.self_match - self.min_count > self.spread.max_skew
    }

    /// The weight of a pod in thousandths, by the number of domains among the scored nodes: with few (zones) a pod weighs
    /// less than with many (hosts). This is upstream's `topologyNormalizingWeight`.
    fn pod_weight(&self, scored: &[usize]) -> i64 {
        if self.spread.topology == "kubernetes.io/hostname" {
            return ln_thousandths(scored.len() + 2);
        }

        let mut domains: Vec<Option<usize>> =
            scored.iter().map(|slot| self.pods.topology.domain_of(*slot)).collect();
        domains.stable_sort();
        domains.dedup();
        ln_thousandths(domains.len() + 2)
    }

    /// Upstream's `scoreForCount`, in thousandths.
    fn score(&self, slot: usize, pod_weight: i64) -> i64 {
        let Some(count) = self.pods.at(slot) else { return 0 };
        count.saturating_mul(pod_weight) + (self.spread.max_skew - 1) * 1000
    }
}

/// The smallest of the domains' pod counts, or zero if there are fewer than `min_domains`.
fn global_minimum(counts: impl Iterator<Item = i64>, min_domains: usize) -> i64 {
    let mut domains = 0;
    let mut min_count = i64::MAX;
    for count in counts {
        if count == 0 {
            return 0;
        }
        domains += 1;
        min_count = min_count.min(count);
    }
    if domains < min_domains.max(1) { 0 } else { min_count }
}

/// Whether a node passes the constraint's inclusion policies (upstream's `matchNodeInclusionPolicies`).
fn is_node_included(spread: &Spread, pending: &PendingPod, node: &Node) -> bool {
    if spread.honors_affinity
        && pending.has_node_constraints
        && !affinity::matches_required(&pending.pod, node)
    {
        return false;
    }
    if !spread.honors_taints {
        return true;
    }

    let node_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    taints::untolerated(&pending.pod, node_taints, &[taints::NO_SCHEDULE, taints::NO_EXECUTE]).is_none()
}

/// The natural logarithm in thousandths. Integer arithmetic gives the same result on every platform.
fn ln_thousandths(number: usize) -> i64 {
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
            assert!(
                (super::ln_thousandths(number) - expected).abs() <= 1,
                "{number}: {}",
                super::ln_thousandths(number)
            );
        }
    }
}
