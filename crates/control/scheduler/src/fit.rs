//! The NodeResourcesFit and NodeResourcesBalancedAllocation plugins. Each result depends on one node's requested
//! resources only.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::Node;
use pod_rules::resources::Resources;

use crate::dra::DynamicResources;
use crate::pod_info::PendingPod;
use crate::profile::{MAX_SCORE, Plugin, Strategy};
use crate::resources::{Column, NodeResources, PodTotals};

const MILLION: i64 = 1_000_000;

/// What one node has to offer.
pub(crate) struct Supply<'a> {
    pub resources: &'a NodeResources,
    pub slot: usize,
    pub node: Option<&'a Node>,
    pub devices: &'a DynamicResources,
}

impl Supply<'_> {
    /// Whether the DynamicResources plugin decides about an extended resource. What a node advertises comes first.
    fn is_from_device_class(&self, resource: &str, pending: &PendingPod) -> bool {
        self.resources.extended.get(resource).is_none_or(|column| column.allocatable[self.slot] <= 0)
            && pending.profile.has_filter(Plugin::DynamicResources)
            && self.devices.provides(resource)
    }
}

/// The resource filter's result and the resource scores for one pod on one node.
#[derive(Clone, Debug)]
pub struct Fit {
    /// The insufficient resources.
    pub shortage: Shortage,
    /// The score by the profile's scoring strategy.
    pub allocation: i64,
    /// The score for balanced allocation.
    pub balance: i64,
}

/// The inputs of a [`Fit`] that come from the pod.
#[derive(Debug, PartialEq)]
pub struct FitKey {
    requests: Resources,
    nonzero_cpu: i64,
    nonzero_memory: i64,
    /// The generation of the devices, if the pod needs any.
    devices: Option<u64>,
}

impl FitKey {
    /// Extracts them.
    pub fn of(pending: &PendingPod, devices: Option<u64>) -> FitKey {
        let info = &pending.info;
        FitKey {
            requests: info.requests.clone(),
            nonzero_cpu: info.nonzero_cpu,
            nonzero_memory: info.nonzero_memory,
            devices,
        }
    }
}

impl Fit {
    /// Evaluates a pod on a node.
    pub(crate) fn of(supply: &Supply<'_>, pending: &PendingPod) -> Fit {
        let evaluation = Evaluation { supply, pending };
        Fit {
            shortage: Shortage::of(supply, pending, &PodTotals::default()),
            allocation: evaluation.allocation_score(),
            balance: evaluation.balance_score(),
        }
    }
}

/// The resources that are insufficient on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    /// Pod capacity.
    pub pods: bool,
    /// CPU.
    pub cpu: bool,
    /// Memory.
    pub memory: bool,
    /// Ephemeral storage.
    pub ephemeral: bool,
    /// Extended resources, by their position in the pod's requests.
    pub extended: Vec<usize>,
    /// Whether a request exceeds the node's allocatable, so preemption cannot help.
    pub exceeds_allocatable: bool,
}

impl Shortage {
    /// What a pod lacks on a node, after `freed` was added to the node's unrequested resources.
    pub(crate) fn of(supply: &Supply<'_>, pending: &PendingPod, freed: &PodTotals) -> Shortage {
        let Supply { resources, slot, .. } = *supply;
        let requests = &pending.info.requests;

        let mut exceeds_allocatable = false;
        let mut lacks = |column: Option<&Column>, amount: i64, freed: i64| {
            // Preemption frees nothing of a resource that no node has.
            let free = column.map_or(0, |column| column.free(slot).saturating_add(freed));
            // As in upstream's `fitsRequest`, a pod that requests none of a resource fits a node that has
            // overcommitted it.
            let is_short = amount > 0 && amount > free;
            exceeds_allocatable |= is_short && amount > column.map_or(0, |column| column.allocatable[slot]);
            is_short
        };

        let cpu = lacks(Some(&resources.cpu), requests.milli_cpu, freed.requests.milli_cpu);
        let memory = lacks(Some(&resources.memory), requests.memory, freed.requests.memory);
        let ephemeral =
            lacks(Some(&resources.ephemeral), requests.ephemeral_storage, freed.requests.ephemeral_storage);

        let mut extended = Vec::new();
        for (position, (name, amount)) in requests.extended.iter().enumerate() {
            let freed = freed.requests.extended.get(name).copied().unwrap_or(0);
            let is_checked = !pending.profile.ignores(name) && !supply.is_from_device_class(name, pending);
            if is_checked && lacks(resources.extended.get(name), *amount, freed) {
                extended.push(position);
            }
        }

        let pods = resources.pod_count.free(slot).saturating_add(freed.pods) < 1;
        Shortage { pods, cpu, memory, ephemeral, extended, exceeds_allocatable }
    }

    /// Upstream's message for each resource.
    pub fn reasons<'a>(&self, pending: &'a PendingPod) -> Vec<Cow<'a, str>> {
        let fixed = [
            (self.pods, "Too many pods"),
            (self.cpu, "Insufficient cpu"),
            (self.memory, "Insufficient memory"),
            (self.ephemeral, "Insufficient ephemeral-storage"),
        ];
        let fixed = fixed.into_iter().filter(|(short, _)| *short).map(|(_, text)| Cow::Borrowed(text));

        let names = pending.info.requests.extended.keys().enumerate();
        let others = names.filter(|(position, _)| self.extended.binary_search(position).is_ok());
        fixed.chain(others.map(|(_, name)| Cow::Owned(format!("Insufficient {name}")))).collect()
    }

    /// Whether any resource is insufficient.
    pub fn any(&self) -> bool {
        self.pods || self.cpu || self.memory || self.ephemeral || !self.extended.is_empty()
    }
}

struct Evaluation<'a> {
    supply: &'a Supply<'a>,
    pending: &'a PendingPod,
}

impl Evaluation<'_> {
    /// The allocatable amount of a resource, and the requested amount including the pod. `with_defaults` applies the default
    /// CPU and memory requests. `None` if the resource is not scored.
    fn allocatable_and_requested(&self, resource: &str, with_defaults: bool) -> Option<(i64, i64)> {
        let Supply { resources, slot, node, devices } = *self.supply;
        let info = &self.pending.info;
        let requests = &info.requests;

        let (column, taken, requested) = match resource {
            "cpu" if with_defaults => (&resources.cpu, resources.nonzero_cpu[slot], info.nonzero_cpu),
            "memory" if with_defaults => {
                (&resources.memory, resources.nonzero_memory[slot], info.nonzero_memory)
            }
            "cpu" => (&resources.cpu, resources.cpu.requested[slot], requests.milli_cpu),
            "memory" => (&resources.memory, resources.memory.requested[slot], requests.memory),
            "ephemeral-storage" => {
                (&resources.ephemeral, resources.ephemeral.requested[slot], requests.ephemeral_storage)
            }
            other => {
                let requested = requests.extended.get(other).copied().filter(|requested| *requested > 0)?;
                if self.supply.is_from_device_class(other, self.pending) {
                    let count = devices.count_devices(other, node?).filter(|count| count.total > 0)?;
                    return Some((count.total, count.allocated.saturating_add(requested)));
                }
                let column = resources.extended.get(other)?;
                (column, column.requested[slot], requested)
            }
        };

        let allocatable = column.allocatable[slot];
        if allocatable > 0 { Some((allocatable, taken.saturating_add(requested))) } else { None }
    }

    fn allocation_score(&self) -> i64 {
        let profile = &self.pending.profile;
        let is_ratio = matches!(profile.strategy, Strategy::Ratio(_));

        let mut sum = 0;
        let mut weights = 0;
        for scored in &profile.resources {
            let Some((allocatable, taken)) = self.allocatable_and_requested(&scored.resource, true) else {
                continue;
            };
            let points = match &profile.strategy {
                Strategy::LeastAllocated => (MILLION - fraction(taken, allocatable)) * MAX_SCORE / MILLION,
                Strategy::MostAllocated => fraction(taken, allocatable) * MAX_SCORE / MILLION,
                Strategy::Ratio(shape) => score_by_shape(shape, taken, allocatable),
            };
            // RequestedToCapacityRatio alone leaves resources without points out of the mean, and rounds it.
            if points > 0 || !is_ratio {
                sum += scored.weight * points;
                weights += scored.weight;
            }
        }

        let rounding = if is_ratio { weights / 2 } else { 0 };
        if weights > 0 { (sum + rounding) / weights } else { 0 }
    }

    /// Upstream's `balancedResourceScorer`: the less the resources differ in utilization, the higher the score.
    fn balance_score(&self) -> i64 {
        let balanced = &self.pending.profile.balanced;
        let taken = balanced.iter().filter_map(|resource| self.allocatable_and_requested(resource, false));
        let utilizations = taken.map(|(allocatable, taken)| fraction(taken, allocatable));
        (MILLION - standard_deviation(utilizations)) * MAX_SCORE / MILLION
    }
}

/// `part / whole` in millionths, capped at one.
fn fraction(part: i64, whole: i64) -> i64 {
    let part = part.max(0);
    let whole = whole.max(1);
    match part.checked_mul(MILLION) {
        Some(parts) => (parts / whole).min(MILLION),
        // Exact but much slower. Only reached from a few terabytes on.
        None => {
            let fraction = i128::from(part) * i128::from(MILLION) / i128::from(whole);
            i64::try_from(fraction).unwrap_or(MILLION).min(MILLION)
        }
    }
}

/// The score that a shape gives to the utilization `part / whole`.
pub(crate) fn score_by_shape(shape: &[(i64, i64)], part: i64, whole: i64) -> i64 {
    interpolate(shape, fraction(part, whole) * 100 / MILLION)
}

/// Linear interpolation at `x` between points sorted by `x`.
fn interpolate(points: &[(i64, i64)], x: i64) -> i64 {
    let after = points.iter().position(|(at, _)| x <= *at);
    match after {
        None => points.last().map_or(0, |(_, value)| *value),
        Some(0) => points[0].1,
        Some(next) => {
            let (left, low) = points[next - 1];
            let (right, high) = points[next];
            low + (high - low) * (x - left) / (right - left)
        }
    }
}

fn standard_deviation(values: impl Iterator<Item = i64>) -> i64 {
    let mut count = 0;
    let mut sum = 0;
    let mut squares = 0;
    for value in values {
        count += 1;
        sum += value;
        squares += value * value;
    }

    if count < 2 {
        return 0;
    }
    let mean = sum / count;
    ((squares - 2 * mean * sum + count * mean * mean) / count).isqrt()
}
