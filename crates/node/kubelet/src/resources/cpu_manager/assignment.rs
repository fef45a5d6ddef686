//! Chooses the CPUs for a container, as upstream does. Pure.
//!
//! Whole groups are taken before parts of them, and parts come from the groups with the fewest free CPUs, which keeps the other
//! groups whole for later containers.

use small_code::StableSort;

use super::topology::{Level, Topology};
use crate::rules::cpu_set::CpuSet;

/// The search for the most even distribution grows exponentially with the number of NUMA nodes.
pub(super) const MAX_DISTRIBUTED_NUMA_NODES: usize = 16;

/// `count` of the `free` CPUs, in as few groups as possible. There must be enough. See upstream's `takeByTopologyNUMAPacked`.
pub(super) fn take_packed(topology: &Topology, free: &CpuSet, count: usize, align_by_cache: bool) -> CpuSet {
    let mut selection = Selection { topology, free: free.clone(), needed: count };
    let [outer, inner] = outer_and_inner_levels(topology);
    selection.take_whole_groups(outer);
    selection.take_whole_groups(inner);
    if align_by_cache {
        selection.take_from_few_caches();
    }
    selection.take_whole_groups(Level::Core);

    let cores = selection.ordered_groups(Level::Core);
    let free_threads = cores.iter().flat_map(|core| core.iter()).filter(|cpu| selection.free.contains(*cpu));
    let remainder: CpuSet = free_threads.take(selection.needed).collect();
    selection.take(&remainder);
    free.difference(&selection.free)
}

/// Sockets and NUMA nodes, the larger of the two first.
fn outer_and_inner_levels(topology: &Topology) -> [Level; 2] {
    if topology.groups(Level::Socket).len() >= topology.groups(Level::NumaNode).len() {
        [Level::NumaNode, Level::Socket]
    } else {
        [Level::Socket, Level::NumaNode]
    }
}

struct Selection<'a> {
    topology: &'a Topology,
    free: CpuSet,
    needed: usize,
}

impl<'a> Selection<'a> {
    fn take(&mut self, cpus: &CpuSet) {
        self.free = self.free.difference(cpus);
        self.needed -= cpus.len();
    }

    /// The groups with free CPUs: in the order of the groups that contain them, and within each the fullest first.
    fn ordered_groups(&self, level: Level) -> Vec<&'a CpuSet> {
        let [outer, inner] = outer_and_inner_levels(self.topology);
        let parents = match level {
            _ if level == outer => vec![&self.free],
            Level::Socket | Level::NumaNode => self.ordered_groups(outer),
            Level::Cache => self.ordered_groups(Level::NumaNode),
            Level::Core => self.ordered_groups(inner),
        };

        let mut ordered: Vec<&CpuSet> = Vec::new();
        for parent in parents {
            let mut groups = self.topology.groups_of(level, &parent.intersection(&self.free));
            groups.stable_sort_by_cached_key(|(_, group)| group.intersection(&self.free).len());
            // One cache may span several NUMA nodes.
            groups.retain(|(_, group)| !ordered.contains(group));
            ordered.extend(groups.into_iter().map(|(_, group)| group));
        }
        ordered
    }

    fn take_whole_groups(&mut self, level: Level) {
        // On processors with two kinds of cores, upstream takes only those of the average size as a whole.
        let size = match level {
            Level::Socket | Level::Core => Some(self.topology.cpus_per(level)),
            Level::NumaNode | Level::Cache => None,
        };
        for group in self.ordered_groups(level) {
            let has_usual_size = size.is_none_or(|size| size == group.len());
            if has_usual_size && group.len() <= self.needed && group.is_subset(&self.free) {
                self.take(group);
            }
        }
    }

    /// Takes whole caches, and the rest from one cache if any has enough.
    fn take_from_few_caches(&mut self) {
        let threads = self.topology.cpus_per(Level::Core);
        for cache in self.ordered_groups(Level::Cache) {
            if self.needed >= self.topology.cpus_per(Level::Cache) {
                self.take_whole_groups(Level::Cache);
            }

            let cores = self.topology.groups_of(Level::Core, &cache.intersection(&self.free));
            let cores = cores.iter().take(self.needed.div_ceil(threads));
            let mut cpus =
                cores.flat_map(|(_, core)| core.iter()).collect::<CpuSet>().intersection(&self.free);
            // An odd request leaves one thread of the last core.
            if self.needed % 2 == 1 && threads > 1 && cpus.len() > self.needed {
                cpus = cpus.iter().take(cpus.len() - 1).collect();
            }

            if cpus.len() == self.needed {
                return self.take(&cpus);
            }
        }
    }
}

/// `count` of the `free` CPUs, in even shares of as few NUMA nodes as possible. Shares are multiples of `unit`. There must be
/// enough CPUs; if they allow no even shares, they are packed. See upstream's `takeByTopologyNUMADistributed`.
pub(super) fn take_distributed(topology: &Topology, free: &CpuSet, count: usize, unit: usize) -> CpuSet {
    if !count.is_multiple_of(unit) {
        return take_packed(topology, free, count, false);
    }

    let selection = Selection { topology, free: free.clone(), needed: count };
    let nodes: Vec<CpuSet> =
        selection.ordered_groups(Level::NumaNode).iter().map(|node| node.intersection(free)).collect();
    let sizes: Vec<usize> = nodes.iter().map(CpuSet::len).collect();

    let units_per_node = topology.all().len().div_ceil(unit).div_ceil(topology.groups(Level::NumaNode).len());
    let units = count / unit;
    let mut node_counts = units.div_ceil(units_per_node).max(1)..=units.min(nodes.len());
    let shares = node_counts.find_map(|node_count| most_even_shares(&sizes, node_count, count, unit));
    let Some(Shares { even, extra, .. }) = shares else {
        return take_packed(topology, free, count, false);
    };

    let mut taken = CpuSet::default();
    let parts = even.into_iter().chain(extra.into_iter().map(|node| (node, unit)));
    for (node, count) in parts {
        taken = taken.union(&take_packed(topology, &nodes[node].difference(&taken), count, false));
    }
    taken
}

/// What each NUMA node gives, by its index.
struct Shares {
    even: Vec<(usize, usize)>,
    /// One more unit for each entry.
    extra: Vec<usize>,
    /// How unevenly the free CPUs are spread afterwards.
    imbalance: f64,
}

/// The shares of `node_count` nodes that leave all nodes with the most similar numbers of free CPUs.
fn most_even_shares(free: &[usize], node_count: usize, count: usize, unit: usize) -> Option<Shares> {
    let share = count / node_count / unit * unit;
    let extra_units = (count - share * node_count) / unit;
    let candidates: Vec<usize> = (0..free.len()).filter(|node| free[*node] >= share).collect();

    let mut best: Option<Shares> = None;
    for nodes in combinations(&candidates, node_count) {
        let mut left = free.to_vec();
        for node in &nodes {
            left[*node] -= share;
        }

        let donors: Vec<usize> = nodes.iter().copied().filter(|node| left[*node] >= unit).collect();
        let donor_sets = match extra_units {
            0 => vec![Vec::new()],
            _ => (1..=donors.len()).rev().flat_map(|size| combinations(&donors, size)).collect(),
        };

        for donors in donor_sets {
            let mut left = left.clone();
            let Some(extra) = take_in_turns(&mut left, &donors, extra_units, unit) else { continue };
            let imbalance = standard_deviation(&left);
            if best.as_ref().is_none_or(|best| imbalance < best.imbalance) {
                best = Some(Shares {
                    even: nodes.iter().map(|node| (*node, share)).collect(),
                    extra,
                    imbalance,
                });
            }
        }
    }
    best
}

/// Takes `units` from the donors in turn. Returns the donor of each, or `None` if they have too few.
fn take_in_turns(free: &mut [usize], donors: &[usize], units: usize, unit: usize) -> Option<Vec<usize>> {
    let mut taken = Vec::new();
    for donor in donors.iter().cycle().take(units * donors.len()) {
        if taken.len() < units && free[*donor] >= unit {
            free[*donor] -= unit;
            taken.push(*donor);
        }
    }
    (taken.len() == units).then_some(taken)
}

/// All subsets of this size, in lexical order.
fn combinations(items: &[usize], size: usize) -> Vec<Vec<usize>> {
    if size == 0 {
        return vec![Vec::new()];
    }

    let mut all = Vec::new();
    for (position, first) in items.iter().enumerate() {
        for mut rest in combinations(&items[position + 1..], size - 1) {
            rest.insert(0, *first);
            all.push(rest);
        }
    }
    all
}

/// Rounded to three decimals, as upstream's, so that the same choices tie.
fn standard_deviation(values: &[usize]) -> f64 {
    let round = |value: f64| (value * 1000.0).round() / 1000.0;
    let count = values.len() as f64;
    let mean = round(values.iter().sum::<usize>() as f64 / count);
    let squares: f64 = values.iter().map(|value| (*value as f64 - mean).powi(2)).sum();
    round((squares / count).sqrt())
}
