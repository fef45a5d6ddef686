//! Chooses the NUMA nodes that a container's exclusive CPUs and devices come from. Pure.

use std::collections::BTreeMap;

use crate::config::topology_manager::{Policy, TopologySettings};

/// A set of NUMA nodes, with a bit for each ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NumaSet(u64);

impl NumaSet {
    pub const MAX_ID: u32 = u64::BITS - 1;

    /// IDs above [`Self::MAX_ID`] are left out.
    pub fn of(ids: impl IntoIterator<Item = u32>) -> Self {
        Self(ids.into_iter().fold(0, |bits, id| bits | 1_u64.checked_shl(id).unwrap_or(0)))
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn contains(self, id: u32) -> bool {
        self.overlaps(Self::of([id]))
    }

    fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// All but the empty one.
    fn subsets(self) -> impl Iterator<Item = Self> {
        // Subtracting one and masking with the set gives its next smaller subset.
        let descending =
            std::iter::successors(Some(self), move |last| Some(Self(last.0.checked_sub(1)? & self.0)));
        descending.filter(|subset| !subset.is_empty())
    }
}

/// The CPUs or devices that belong to the same NUMA nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Supply {
    pub total: usize,
    pub free: usize,
    /// The pod has them already, for example from an init container.
    pub reusable: usize,
}

/// A request for one resource, and where the machine has it.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub count: usize,
    pub supplies: BTreeMap<NumaSet, Supply>,
}

impl Demand {
    fn sum(&self, nodes: NumaSet, amount: fn(&Supply) -> usize) -> usize {
        self.supplies.iter().filter(|(at, _)| at.overlaps(nodes)).map(|(_, supply)| amount(supply)).sum()
    }

    /// What the pod has already must be on these nodes too, or it would hold that without using it.
    fn fits(&self, nodes: NumaSet) -> bool {
        self.supplies.iter().all(|(at, supply)| supply.reusable == 0 || at.overlaps(nodes))
            && self.sum(nodes, |supply| supply.free + supply.reusable) >= self.count
    }

    /// How many nodes it would need on an empty machine.
    fn ideal_size(&self, machine: NumaSet) -> Option<u32> {
        machine
            .subsets()
            .filter(|nodes| self.sum(*nodes, |supply| supply.total) >= self.count)
            .map(NumaSet::len)
            .min()
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Resources cannot be allocated with Topology locality")]
pub(crate) struct AffinityError;

/// A policy on a machine.
#[derive(Clone, Debug)]
pub(crate) struct Aligner {
    pub settings: TopologySettings,
    /// For each node's ID, its distances to all nodes in the order of their IDs.
    pub distances: BTreeMap<u32, Vec<u32>>,
}

impl Aligner {
    /// The fewest nodes that can meet all demands; `None` if any will do.
    pub fn choose(&self, demands: &[Demand]) -> Result<Option<NumaSet>, AffinityError> {
        if demands.is_empty() {
            return Ok(None);
        }

        let machine = NumaSet::of(self.distances.keys().copied());
        let fitting = machine.subsets().filter(|nodes| demands.iter().all(|demand| demand.fits(*nodes)));
        let best = fitting.min_by_key(|nodes| (nodes.len(), self.total_distance(*nodes), *nodes));

        let size = best.map(NumaSet::len);
        let is_admitted = match self.settings.policy {
            Policy::None | Policy::BestEffort => true,
            // As upstream, this refuses a container whose CPUs need two nodes if its devices need only one.
            Policy::Restricted => {
                size.is_some() && demands.iter().all(|demand| demand.ideal_size(machine) == size)
            }
            Policy::SingleNumaNode => size == Some(1),
        };
        if is_admitted { Ok(best) } else { Err(AffinityError) }
    }

    fn total_distance(&self, nodes: NumaSet) -> u32 {
        if !self.settings.prefer_closest {
            return 0;
        }

        let rows = self.distances.iter().filter(|(from, _)| nodes.contains(**from));
        let pairs = rows.flat_map(|(_, row)| self.distances.keys().zip(row));
        pairs.filter(|(to, _)| nodes.contains(**to)).map(|(_, distance)| distance).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four nodes, of which 0 and 2 are close, and 1 and 3.
    fn aligner(policy: Policy) -> Aligner {
        let rows = [[10, 30, 12, 30], [30, 10, 30, 12], [12, 30, 10, 30], [30, 12, 30, 10]];
        Aligner {
            settings: TopologySettings { policy, ..TopologySettings::default() },
            distances: (0..).zip(rows.map(Vec::from)).collect(),
        }
    }

    /// Each node has four units.
    fn demand(count: usize, free: [usize; 4]) -> Demand {
        let supplies =
            (0..).zip(free).map(|(id, free)| (NumaSet::of([id]), Supply { total: 4, free, reusable: 0 }));
        Demand { count, supplies: supplies.collect() }
    }

    #[test]
    fn policies_differ_in_the_alignments_that_they_admit() {
        let mut reusing = demand(2, [4, 4, 4, 1]);
        reusing.supplies.entry(NumaSet::of([3])).or_default().reusable = 1;

        // The demands, their nodes, and whether `restricted` and `single-numa-node` admit them.
        for (demands, nodes, restricted, single) in [
            (vec![], vec![], true, true),
            (vec![demand(2, [1, 4, 4, 4]), demand(1, [1, 0, 1, 1])], vec![2], true, true),
            (vec![reusing], vec![3], true, true),
            (vec![demand(6, [1, 4, 1, 2])], vec![1, 3], true, false),
            (vec![demand(2, [1, 1, 1, 1])], vec![0, 1], false, false),
            (vec![demand(1, [1, 0, 0, 0]), demand(1, [0, 1, 0, 0])], vec![0, 1], false, false),
            (vec![demand(6, [4; 4]), demand(1, [4; 4])], vec![0, 1], false, false),
            (vec![demand(17, [4; 4])], vec![], false, false),
        ] {
            let nodes = Some(NumaSet::of(nodes)).filter(|nodes| !nodes.is_empty());
            for (policy, admits) in [
                (Policy::BestEffort, true),
                (Policy::Restricted, restricted),
                (Policy::SingleNumaNode, single),
            ] {
                let expected = if admits { Ok(nodes) } else { Err(AffinityError) };
                assert_eq!(aligner(policy).choose(&demands), expected, "{policy:?}: {demands:?}");
            }
        }
    }

    #[test]
    fn the_closest_numa_nodes_are_chosen_on_request() {
        let mut aligner = aligner(Policy::Restricted);
        assert_eq!(aligner.choose(&[demand(6, [4; 4])]), Ok(Some(NumaSet::of([0, 1]))));
        aligner.settings.prefer_closest = true;
        assert_eq!(aligner.choose(&[demand(6, [4; 4])]), Ok(Some(NumaSet::of([0, 2]))));
    }
}
