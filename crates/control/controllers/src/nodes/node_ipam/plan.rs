//! The pod CIDR allocator. Pure.

use std::collections::BTreeMap;

use api_machinery::range::Range;
use k8s_openapi::api::core::v1::Node;

/// One cluster CIDR, divided into node CIDRs of equal size.
#[derive(Clone, Debug)]
struct Pool {
    whole: Range,
    prefix: u8,
    /// The number of nodes that hold each used subnet. More than one only if another client wrote overlapping CIDRs.
    taken: BTreeMap<u128, u32>,
    /// The search starts after the last allocation, so that a released CIDR is not reused at once.
    next: u128,
}

impl Pool {
    fn allocate(&mut self) -> Option<Range> {
        let count = self.whole.subnet_count(self.prefix);
        let mut candidates = (self.next..count).chain(0..self.next.min(count));
        let subnet = candidates.find(|subnet| !self.taken.contains_key(subnet))?;

        self.taken.insert(subnet, 1);
        self.next = subnet + 1;
        self.whole.nth_subnet(self.prefix, subnet)
    }

    /// Whether a node's range lies in subnets of this pool that no other node holds.
    fn has_one_holder(&self, range: &Range) -> bool {
        let Some((first, last)) = self.whole.overlapping_subnets(self.prefix, range) else { return false };
        self.whole.covers(range) && self.taken.range(first..=last).all(|(_, holders)| *holders == 1)
    }

    /// Whatever part of the range lies outside the pool is ignored.
    fn add_holder(&mut self, range: &Range) {
        let Some((first, last)) = self.whole.overlapping_subnets(self.prefix, range) else { return };
        for subnet in first..=last {
            let holders = self.taken.entry(subnet).or_insert(0);
            *holders = holders.saturating_add(1);
        }
    }

    fn remove_holder(&mut self, range: &Range) {
        let Some((first, last)) = self.whole.overlapping_subnets(self.prefix, range) else { return };
        for subnet in first..=last {
            let Some(holders) = self.taken.get_mut(&subnet) else { continue };
            *holders = holders.saturating_sub(1);
            if *holders == 0 {
                self.taken.remove(&subnet);
            }
        }
    }
}

/// An invalid CIDR configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangesError {
    /// More than one range of a family.
    #[error("cluster CIDRs: at most one of each IP family, got {0} and {1}")]
    SameFamily(Range, Range),
    /// The node mask is shorter than the cluster's.
    #[error("cluster CIDR {whole} is smaller than a node's share of /{prefix}")]
    TooSmall {
        /// The range.
        whole: Range,
        /// The node mask size.
        prefix: u8,
    },
    /// Too many node CIDRs to track.
    #[error("cluster CIDR {whole} has more than 65536 shares of /{prefix}")]
    TooLarge {
        /// The range.
        whole: Range,
        /// The node mask size.
        prefix: u8,
    },
}

/// At most this many bits between a cluster's mask and a node's (upstream's `clusterSubnetMaxDiff`).
const MAX_MASK_DIFFERENCE: u8 = 16;

/// The prefix length of a node's pod CIDR, by address family.
#[derive(Clone, Copy, Debug)]
pub struct MaskSizes {
    /// For IPv4.
    pub ipv4: u8,
    /// For IPv6.
    pub ipv6: u8,
}

/// The pod CIDRs of all nodes.
#[derive(Clone, Debug)]
pub struct Allocations {
    pools: Vec<Pool>,
    held: BTreeMap<String, Vec<Range>>,
}

/// The allocator's decision for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It has its ranges.
    Settled,
    /// It has ranges that another node has too.
    Overlap(String),
    /// It gets these.
    Assign(Vec<Range>),
    /// Nothing is left.
    Exhausted,
}

impl Allocations {
    /// An empty allocator.
    pub fn new(cluster: &[Range], prefixes: MaskSizes) -> Result<Self, RangesError> {
        let mut pools: Vec<Pool> = Vec::new();
        for whole in cluster {
            if let Some(other) = pools.iter().find(|pool| pool.whole.is_v4() == whole.is_v4()) {
                return Err(RangesError::SameFamily(other.whole, *whole));
            }

            let prefix = if whole.is_v4() { prefixes.ipv4 } else { prefixes.ipv6 };
            if whole.subnet_count(prefix) == 0 {
                return Err(RangesError::TooSmall { whole: *whole, prefix });
            }
            if prefix - whole.prefix() > MAX_MASK_DIFFERENCE {
                return Err(RangesError::TooLarge { whole: *whole, prefix });
            }

            pools.push(Pool { whole: *whole, prefix, taken: BTreeMap::new(), next: 0 });
        }
        Ok(Self { pools, held: BTreeMap::new() })
    }

    /// Records the pod CIDRs that a node already has.
    pub fn observe_node(&mut self, name: &str, node: &Node) {
        let ranges = pod_cidrs(node);
        if !ranges.is_empty() && self.held.get(name) != Some(&ranges) {
            self.release(name);
            self.occupy(&ranges);
            self.held.insert(name.to_owned(), ranges);
        }
    }

    /// Releases the CIDRs of a deleted node.
    pub fn release(&mut self, name: &str) {
        if let Some(ranges) = self.held.remove(name) {
            self.free(&ranges);
        }
    }

    /// Decides for a node. An earlier assignment that may not have been written is returned again.
    pub fn decide(&mut self, name: &str, node: &Node) -> Decision {
        let assigned = pod_cidrs(node);
        if !assigned.is_empty() {
            self.observe_node(name, node);
            return match self.conflicting_node(name, &assigned) {
                Some(other) => Decision::Overlap(other.to_owned()),
                None => Decision::Settled,
            };
        }
        if let Some(held) = self.held.get(name) {
            return Decision::Assign(held.clone());
        }

        // A dual-stack node gets a CIDR of each family, or none.
        let mut allocated = Vec::new();
        for pool in &mut self.pools {
            allocated.extend(pool.allocate());
        }
        if allocated.len() < self.pools.len() {
            self.free(&allocated);
            return Decision::Exhausted;
        }

        self.held.insert(name.to_owned(), allocated.clone());
        Decision::Assign(allocated)
    }

    fn conflicting_node(&self, name: &str, ranges: &[Range]) -> Option<&str> {
        // Every node is checked after a restart, so the usual case must not search all others.
        if ranges.iter().all(|range| self.pools.iter().any(|pool| pool.has_one_holder(range))) {
            return None;
        }

        let shares = |held: &[Range]| held.iter().any(|one| ranges.iter().any(|other| one.overlaps(other)));
        let mut others = self.held.iter().filter(|(other, held)| *other != name && shares(held));
        others.next().map(|(other, _)| other.as_str())
    }

    fn occupy(&mut self, ranges: &[Range]) {
        for pool in &mut self.pools {
            for range in ranges {
                pool.add_holder(range);
            }
        }
    }

    fn free(&mut self, ranges: &[Range]) {
        for pool in &mut self.pools {
            for range in ranges {
                pool.remove_holder(range);
            }
        }
    }
}

/// The pod CIDRs of a node, the primary one first. Those that cannot be parsed are skipped.
pub fn pod_cidrs(node: &Node) -> Vec<Range> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let all: Vec<&String> = match &spec.pod_cidrs {
        Some(all) if !all.is_empty() => all.iter().collect(),
        _ => spec.pod_cidr.iter().collect(),
    };
    all.into_iter().filter_map(|text| text.parse().ok()).collect()
}
