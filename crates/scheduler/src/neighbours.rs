//! What the pods on nodes mean for one pod, summed up by the values of the labels that matter, once a decision. After that a
//! node costs a few array accesses.

use k8s_openapi::api::core::v1::Node;
use pod_rules::{affinity, taints};

use crate::columns::Columns;
use crate::crowd::{Slots, Topology};
use crate::demand::Demand;
use crate::reject::Against;
use crate::relations::{Identity, Spread, Term};

/// Numbers by the values of a label.
struct ByValue<'a> {
    topology: &'a Topology,
    counts: Vec<i64>,
}

impl<'a> ByValue<'a> {
    fn new(topology: &'a Topology) -> Self {
        Self { topology, counts: vec![0; topology.bound()] }
    }

    fn add(&mut self, slots: &Slots, weight: i64) {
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

/// A spread constraint and how things are.
struct Domains<'a> {
    spread: &'a Spread,
    pods: ByValue<'a>,
    /// The pods of the emptiest domain.
    least: i64,
    /// Whether the pod itself counts.
    own: i64,
    /// What a pod weighs, in thousandths.
    weight: i64,
}

/// One pod's surroundings.
#[derive(Default)]
pub struct Neighbours<'a> {
    near: Vec<ByValue<'a>>,
    /// There is nobody yet to be near to, and the pod is one of those whom it wants: it is the first.
    first: bool,
    apart: Vec<ByValue<'a>>,
    others: Vec<ByValue<'a>>,
    spread: Vec<Domains<'a>>,
    likes: Vec<ByValue<'a>>,
    even: Vec<Domains<'a>>,
}

impl<'a> Neighbours<'a> {
    /// Looks around for a pod. [`Columns::learn`] was told of it before.
    pub fn of(columns: &'a Columns, demand: &'a Demand) -> Self {
        let (crowd, own) = (columns.crowd(), &*demand.usage.identity);
        let mut around = Self::default();
        let mine = crowd.namespace(&own.namespace);
        for (term, slots) in crowd.apart().filter(|(term, _)| term.means(own, mine)) {
            around.others.extend(sum(columns, &term.topology, [(slots, 1)]));
        }
        let profile = &demand.profile;
        let needs = crowd.near().map(|(term, slots)| (term, profile.hard_affinity, slots));
        let likes = crowd.likes().filter(|_| !profile.ignores_likes).chain(needs);
        for (term, weight, slots) in likes.filter(|(term, ..)| term.means(own, mine)) {
            around.likes.extend(sum(columns, &term.topology, [(slots, weight)]));
        }
        let (spread, even) = demand.spreads();
        let domains = |all: &'a [Spread]| {
            all.iter().filter_map(|one| Domains::of(columns, demand, all, one)).collect::<Vec<_>>()
        };
        (around.spread, around.even) = (domains(spread), domains(even));
        let Some(relations) = demand.usage.relations.as_deref() else { return around };
        let meant = |term: &Term| {
            let means = |pod: &Identity| term.means(pod, crowd.namespace(&pod.namespace));
            crowd.groups().filter(|(pod, _)| means(pod)).map(|(_, slots)| (slots, 1)).collect::<Vec<_>>()
        };
        for term in &relations.apart {
            around.apart.extend(sum(columns, &term.topology, meant(term)));
        }
        for (term, weight) in &relations.likes {
            let pods = meant(term).into_iter().map(|(slots, _)| (slots, *weight));
            around.likes.extend(sum(columns, &term.topology, pods));
        }
        around.look_for_friends(columns, &relations.near, own);
        around
    }

    /// Only pods that all terms mean count, for each of the terms.
    fn look_for_friends(&mut self, columns: &'a Columns, near: &[std::sync::Arc<Term>], own: &Identity) {
        let crowd = columns.crowd();
        let wanted = |pod: &Identity| {
            let namespace = crowd.namespace(&pod.namespace);
            near.iter().all(|term| term.means(pod, namespace))
        };
        let friends: Vec<_> =
            crowd.groups().filter(|(pod, _)| wanted(pod)).map(|(_, slots)| (slots, 1)).collect();
        self.near =
            near.iter().filter_map(|term| sum(columns, &term.topology, friends.iter().copied())).collect();
        let nobody = self.near.iter().all(|one| one.counts.iter().all(|count| *count == 0));
        self.first = nobody && !near.is_empty() && wanted(own);
    }

    /// Whether there is a way in which the pod must be spread.
    pub fn has_spread(&self) -> bool {
        !self.spread.is_empty()
    }

    /// Whether there is anybody whom the pod must, or must not, be near to.
    pub fn has_affinity(&self) -> bool {
        !(self.near.is_empty() && self.apart.is_empty() && self.others.is_empty())
    }

    /// What stands against a node by how pods are to be spread.
    pub fn against_spread(&self, slot: usize) -> Option<Against> {
        for domains in &self.spread {
            match domains.pods.topology.value(slot) {
                None => return Some(Against::SpreadLabel),
                Some(value) if domains.too_many(value) => return Some(Against::Spread),
                Some(_) => {}
            }
        }
        None
    }

    /// What stands against a node by whom pods must and must not be near to; in the order of upstream's messages.
    pub fn against_affinity(&self, slot: usize) -> Option<Against> {
        // A node without the label is near to nobody; the first of its kind needs the label, too.
        let lonely = |one: &ByValue<'_>| one.at(slot).is_none_or(|count| count == 0 && !self.first);
        let some = |one: &ByValue<'_>| one.at(slot).is_some_and(|count| count > 0);
        if self.near.iter().any(lonely) {
            Some(Against::Near)
        } else if self.apart.iter().any(some) {
            Some(Against::Apart)
        } else if self.others.iter().any(some) {
            Some(Against::OthersApart)
        } else {
            None
        }
    }

    /// How much the pod and those around a node like each other; `None` if nobody says anything.
    pub fn liking(&self, slot: usize) -> Option<i64> {
        (!self.likes.is_empty()).then(|| self.likes.iter().filter_map(|one| one.at(slot)).sum())
    }

    /// Whether there is a way in which the pod had best be spread.
    pub fn has_even(&self) -> bool {
        !self.even.is_empty()
    }

    /// How crowded a node would be, in thousandths; `None` if it lacks a label by which the pod asked to be spread.
    pub fn crowding(&self, slot: usize) -> Option<i64> {
        self.even.iter().map(|domains| domains.crowding(slot)).sum()
    }
}

fn sum<'a, 's>(
    columns: &'a Columns,
    label: &str,
    pods: impl IntoIterator<Item = (&'s Slots, i64)>,
) -> Option<ByValue<'a>> {
    let mut sum = ByValue::new(columns.crowd().topology(label)?);
    pods.into_iter().for_each(|(slots, weight)| sum.add(slots, weight));
    Some(sum)
}

impl<'a> Domains<'a> {
    /// Counts pods of the same namespace on nodes that count: those that have the labels of all constraints, and that the
    /// policies do not rule out.
    fn of(columns: &'a Columns, demand: &Demand, all: &[Spread], spread: &'a Spread) -> Option<Self> {
        let crowd = columns.crowd();
        let own = &*demand.usage.identity;
        let topology = crowd.topology(&spread.topology)?;
        // Nodes that do not count are as those without the label: in domain 0.
        let mut values = topology.column().to_vec();
        let others = all.iter().filter(|other| !spread.lenient && other.topology != spread.topology);
        for label in others.filter_map(|other| crowd.topology(&other.topology)) {
            rule_out(&mut values, |slot| label.value(slot).is_none());
        }
        if spread.honors_taints || demand.selective {
            rule_out(&mut values, |slot| {
                !columns.node(slot).is_some_and(|node| counts(spread, demand, node))
            });
        }
        let mut known = vec![false; topology.bound()];
        values.iter().for_each(|value| known[*value] = *value > 0);
        let mut pods = ByValue::new(topology);
        for (_, slots) in crowd.groups_in(&own.namespace).filter(|(pod, _)| spread.counts(pod, own)) {
            for (slot, count) in slots {
                pods.counts[values.get(*slot).copied().unwrap_or(0)] += count;
            }
        }
        let domains = known.iter().filter(|known| **known).count();
        let inside = pods.counts.iter().zip(&known).filter(|(_, known)| **known).map(|(count, _)| *count);
        let least = if domains < spread.min_domains { 0 } else { inside.min().unwrap_or(0) };
        let own = i64::from(spread.counts(own, own));
        // Larger domains of fewer nodes weigh less: a pod more in one of many zones is not what it is on one of many nodes.
        Some(Self { spread, pods, least, own, weight: log(domains + 2) })
    }

    fn too_many(&self, value: usize) -> bool {
        self.pods.counts[value] + self.own - self.least > self.spread.max_skew
    }

    fn crowding(&self, slot: usize) -> Option<i64> {
        let Some(count) = self.pods.at(slot) else { return self.spread.lenient.then_some(0) };
        Some(count.saturating_mul(self.weight) + (self.spread.max_skew - 1) * 1000)
    }
}

fn rule_out(values: &mut [usize], out: impl Fn(usize) -> bool) {
    values.iter_mut().enumerate().filter(|(slot, _)| out(*slot)).for_each(|(_, value)| *value = 0);
}

/// Whether a node's pods count.
fn counts(spread: &Spread, demand: &Demand, node: &Node) -> bool {
    let allowed =
        !spread.honors_affinity || !demand.selective || affinity::matches_required(&demand.pod, node);
    let found = || node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    allowed && (!spread.honors_taints || taints::untolerated(&demand.pod, found(), &hard).is_none())
}

/// The natural logarithm in thousandths, by whole numbers: the same everywhere.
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
