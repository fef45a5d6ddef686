//! Requests and limits: quality of service, cgroups, and the kernel's units.

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::quantity::Quantity;
use cri::messages::LinuxContainerResources;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use super::swap::SwapLimit;
use crate::rules::pod::{all_containers, init_containers, is_critical, is_sidecar, spec};

const CFS_PERIOD: u64 = 100_000;
const MIN_CFS_QUOTA: i64 = 1000;
const MIN_CPU_SHARES: i64 = 2;
const MAX_CPU_SHARES: i64 = 262_144;
const GUARANTEED_OOM_SCORE: i64 = -997;

/// The node's resources, for OOM scores and for `resourceFieldRef` without limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeResources {
    /// Allocatable millicores.
    pub cpu_millis: i64,
    /// CPU limits are not enforced (`cpuCFSQuota: false`).
    pub cpu_quota_disabled: bool,
    /// `cpuCFSQuotaPeriod`, if it is set.
    pub cfs_period: Option<Duration>,
    /// Allocatable bytes of memory.
    pub memory: i64,
    /// Bytes of memory in the machine.
    pub memory_capacity: i64,
    /// The machine's huge page sizes in bytes, which are powers of two, as a bit set.
    pub huge_page_sizes: u64,
    /// Bytes of local disk.
    pub ephemeral_storage: i64,
    /// How the swap of containers is limited.
    pub swap: SwapLimit,
}

/// What the OOM killer kills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OomScope {
    /// One process; cgroup v1 has no other way.
    Process,
    /// All processes of the container.
    Container,
}

pub fn quantity(list: Option<&BTreeMap<String, ApiQuantity>>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok()
}

pub fn container_limit(container: &Container, name: &str) -> Option<Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref();
    quantity(limits, name).filter(|quantity| !quantity.is_zero())
}

fn container_request(container: &Container, name: &str) -> Option<Quantity> {
    let requests = container.resources.as_ref()?.requests.as_ref();
    quantity(requests, name).or_else(|| container_limit(container, name))
}

fn pod_level_limit(pod: &Pod, name: &str) -> Option<Quantity> {
    quantity(spec(pod).resources.as_ref()?.limits.as_ref(), name)
}

fn pod_level_request(pod: &Pod, name: &str) -> Option<Quantity> {
    quantity(spec(pod).resources.as_ref()?.requests.as_ref(), name)
}

/// Converts a quantity to a resource's unit: millicores or bytes.
type ToAmount = fn(Quantity) -> i64;

fn peak_limit(pod: &Pod, name: &str, amount: ToAmount) -> i64 {
    peak_sum(pod, |container| container_limit(container, name).map_or(0, amount))
}

fn peak_cpu_request(pod: &Pod) -> i64 {
    peak_sum(pod, |container| container_request(container, "cpu").map_or(0, Quantity::millis))
}

fn overhead(pod: &Pod, name: &str, amount: ToAmount) -> i64 {
    quantity(spec(pod).overhead.as_ref(), name).map_or(0, amount)
}

pub fn qos_class(pod: &Pod) -> &'static str {
    pod_rules::qos::class(pod).name()
}

/// The limits of the pod's cgroup, including its overhead. See upstream's `ResourceConfigForPod`.
pub fn pod_limits(pod: &Pod) -> Limits {
    let cpu_request = match pod_level_request(pod, "cpu") {
        Some(request) if !request.is_zero() => request.millis(),
        _ => peak_cpu_request(pod),
    };
    let cpu_overhead = overhead(pod, "cpu", Quantity::millis);

    Limits {
        cpu_shares: Some(cpu_shares(cpu_request.saturating_add(cpu_overhead))),
        cpu_quota: cgroup_limit(pod, "cpu", Quantity::millis).map(millis_to_quota),
        cpu_period: CFS_PERIOD,
        memory: cgroup_limit(pod, "memory", Quantity::units),
        pids: None,
    }
}

/// The pod-level limit, or else the peak sum of the containers' limits. One unlimited container leaves the pod unlimited.
fn cgroup_limit(pod: &Pod, name: &str, amount: ToAmount) -> Option<i64> {
    let overhead = overhead(pod, name, amount);
    if let Some(limit) = pod_level_limit(pod, name)
        && !limit.is_zero()
    {
        return Some(amount(limit).saturating_add(overhead));
    }

    let peak = peak_limit(pod, name, amount);
    if peak <= 0 || all_containers(pod).any(|container| container_limit(container, name).is_none()) {
        return None;
    }
    Some(peak.saturating_add(overhead))
}

/// The pod's total limit of a resource that at least one container has a limit for.
pub fn total_limit(pod: &Pod, name: &str) -> Option<i64> {
    Some(peak_limit(pod, name, Quantity::units)).filter(|peak| *peak > 0)
}

/// The most that the pod's containers need at any one time. Init containers run one at a time, and sidecars alongside
/// everything after them.
pub fn peak_sum(pod: &Pod, amount: impl Fn(&Container) -> i64) -> i64 {
    let mut sidecars = 0_i64;
    let mut peak = 0_i64;
    for container in spec(pod).init_containers.iter().flatten() {
        let own = amount(container);
        peak = peak.max(sidecars.saturating_add(own));
        if is_sidecar(container) {
            sidecars = sidecars.saturating_add(own);
        }
    }

    let regular =
        spec(pod).containers.iter().fold(sidecars, |sum, container| sum.saturating_add(amount(container)));
    peak.max(regular)
}

/// One container's limits in the kernel's units. Where it has none, the pod-level limit applies.
pub fn container_resources(
    pod: &Pod,
    container: &Container,
    node: &NodeResources,
    scope: OomScope,
) -> LinuxContainerResources {
    let limit = |name: &str| container_limit(container, name).or_else(|| pod_level_limit(pod, name));
    let cpu = limit("cpu").map_or(0, Quantity::millis);
    // As upstream, a container without a request is weighted by its limit, even if that is the pod's.
    let requested = container_request(container, "cpu").map_or(cpu, Quantity::millis);

    let mut unified = BTreeMap::new();
    if scope == OomScope::Container {
        unified.insert("memory.oom.group".to_owned(), "1".to_owned());
    }
    let mut resources = LinuxContainerResources {
        cpu_shares: millis_to_shares(requested),
        memory_limit_in_bytes: limit("memory").map_or(0, Quantity::units),
        oom_score_adj: oom_score(pod, container, node),
        unified,
        hugepage_limits: super::huge_pages::container_limits(pod, container, node.huge_page_sizes),
        ..cpu_limit(cpu, node)
    };

    let memory_request = container_request(container, "memory").map_or(0, Quantity::units);
    node.swap.apply(pod, memory_request, node.memory_capacity, &mut resources);
    resources
}

/// The pod's summed requests and limits without its overhead, for its sandbox. Unlike in its cgroup, a limit counts even if
/// only some containers have one.
pub fn sandbox_resources(pod: &Pod, node: &NodeResources) -> LinuxContainerResources {
    let total = |name: &str, amount: ToAmount| match pod_level_limit(pod, name) {
        Some(limit) => amount(limit),
        None => peak_limit(pod, name, amount),
    };
    let cpu_request = match pod_level_request(pod, "cpu") {
        Some(request) => request.millis(),
        None => peak_cpu_request(pod),
    };

    LinuxContainerResources {
        memory_limit_in_bytes: total("memory", Quantity::units),
        cpu_shares: millis_to_shares(cpu_request),
        ..cpu_limit(total("cpu", Quantity::millis), node)
    }
}

/// The RuntimeClass's overhead, as both request and limit.
pub fn overhead_resources(pod: &Pod, node: &NodeResources) -> LinuxContainerResources {
    if spec(pod).overhead.is_none() {
        return LinuxContainerResources::default();
    }

    let cpu = overhead(pod, "cpu", Quantity::millis);
    LinuxContainerResources {
        memory_limit_in_bytes: overhead(pod, "memory", Quantity::units),
        cpu_shares: millis_to_shares(cpu),
        ..cpu_limit(cpu, node)
    }
}

fn cpu_limit(millis: i64, node: &NodeResources) -> LinuxContainerResources {
    let period = period_micros(node.cfs_period);
    let is_limited = millis > 0 && !node.cpu_quota_disabled;
    LinuxContainerResources {
        cpu_period: period.cast_signed(),
        cpu_quota: if is_limited { scale_quota(millis, 1000, period) } else { 0 },
        ..LinuxContainerResources::default()
    }
}

/// The same share of CPU time as in the result of [`pod_limits`], over the node's own period.
pub fn with_cfs_period(limits: Limits, period: Option<Duration>) -> Limits {
    let cpu_period = period_micros(period);
    let cpu_quota = limits.cpu_quota.map(|quota| scale_quota(quota, CFS_PERIOD, cpu_period));
    Limits { cpu_quota, cpu_period, ..limits }
}

fn period_micros(period: Option<Duration>) -> u64 {
    period.and_then(|period| u64::try_from(period.as_micros()).ok()).unwrap_or(CFS_PERIOD)
}

/// The quota per `period` for an amount of which `one_cpu` is a whole CPU.
fn scale_quota(amount: i64, one_cpu: u64, period: u64) -> i64 {
    let quota = i128::from(amount) * i128::from(period) / i128::from(one_cpu);
    i64::try_from(quota).unwrap_or(i64::MAX).max(MIN_CFS_QUOTA)
}

/// The CPU weight of a request, in the unit of cgroup v1.
pub fn cpu_shares(millis: i64) -> u64 {
    millis_to_shares(millis).unsigned_abs()
}

fn millis_to_shares(millis: i64) -> i64 {
    (millis.saturating_mul(1024) / 1000).clamp(MIN_CPU_SHARES, MAX_CPU_SHARES)
}

fn millis_to_quota(millis: i64) -> i64 {
    scale_quota(millis, 1000, CFS_PERIOD)
}

/// The smaller a Burstable container's memory request, the higher its OOM score. See upstream's `GetContainerOOMScoreAdjust`.
fn oom_score(pod: &Pod, container: &Container, node: &NodeResources) -> i64 {
    // A cluster-critical pod can run elsewhere, so it gets no protection.
    if is_critical(pod) && spec(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return GUARANTEED_OOM_SCORE;
    }

    match qos_class(pod) {
        "Guaranteed" => GUARANTEED_OOM_SCORE,
        "BestEffort" => 1000,
        _ => {
            let requested = protected_memory(pod, container);
            let share = i128::from(requested) * 1000 / i128::from(node.memory_capacity.max(1));
            // As upstream: killed after BestEffort containers, and before a Guaranteed one that uses all memory.
            i64::try_from(1000 - share).unwrap_or(3).clamp(3, 999)
        }
    }
}

/// The memory request that a Burstable container's OOM score is computed from.
fn protected_memory(pod: &Pod, container: &Container) -> i64 {
    let requested = |container: &Container| container_request(container, "memory").map_or(0, Quantity::units);
    let mut own = requested(container);
    // A sidecar is not killed before the containers that it serves.
    if is_sidecar(container) && init_containers(pod).iter().any(|init| init.name == container.name) {
        own = own.max(spec(pod).containers.iter().map(requested).min().unwrap_or(0));
    }

    // What only the pod requests is shared evenly.
    let unassigned =
        pod_level_request(pod, "memory").map_or(0, |total| (total.units() - peak_sum(pod, requested)).max(0));
    let containers = i64::try_from(all_containers(pod).count()).unwrap_or(i64::MAX);
    own.saturating_add(unassigned / containers.max(1))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_huge_cpu_limit_does_not_wrap_to_the_smallest_quota() {
        assert_eq!(super::millis_to_quota(i64::MAX / 50), i64::MAX);
    }
}
