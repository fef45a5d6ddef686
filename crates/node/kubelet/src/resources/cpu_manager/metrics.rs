//! The CPU manager's metrics.

use instrumentation::{Counter, Gauge, KUBELET};

use super::policy::{Assignments, PodCpus, StaticPolicy, all_exclusive_cpus};
use super::topology::Level;

static PINNING_REQUESTS: Counter<0> = Counter::new(
    &KUBELET,
    "kubelet_cpu_manager_pinning_requests_total",
    "[ALPHA] Containers that needed exclusive CPUs.",
    &[],
);
static PINNING_ERRORS: Counter<0> = Counter::new(
    &KUBELET,
    "kubelet_cpu_manager_pinning_errors_total",
    "[ALPHA] Failures to allocate exclusive CPUs.",
    &[],
);
static SHARED_POOL: Gauge<0> = Gauge::new(
    &KUBELET,
    "kubelet_cpu_manager_shared_pool_size_millicores",
    "[ALPHA] Size of the shared pool without the reserved CPUs.",
    &[],
);
static EXCLUSIVE: Gauge<0> = Gauge::new(
    &KUBELET,
    "kubelet_cpu_manager_exclusive_cpu_allocation_count",
    "[ALPHA] CPUs that containers have exclusively.",
    &[],
);
static EXCLUSIVE_PER_NUMA: Gauge<1> = Gauge::new(
    &KUBELET,
    "kubelet_cpu_manager_allocation_per_numa",
    "[ALPHA] Exclusive CPUs by NUMA node.",
    &["numa_node"],
);
static ALIGNED: Counter<2> = Counter::new(
    &KUBELET,
    "kubelet_container_aligned_compute_resources_count",
    "[ALPHA] Allocations of exclusive CPUs that are aligned to a boundary.",
    &["boundary", "scope"],
);
static ALIGNMENT_FAILURES: Counter<2> = Counter::new(
    &KUBELET,
    "kubelet_container_aligned_compute_resources_failure_count",
    "[ALPHA] Failures to allocate exclusive CPUs that are aligned to a boundary.",
    &["boundary", "scope"],
);

/// Creates the series with the value zero.
pub(super) fn create_series(policy: &StaticPolicy) {
    add_to_counters(policy, &PodCpus::new(), 0);
}

pub(super) fn count_allocation(policy: &StaticPolicy, allocated: &PodCpus) {
    add_to_counters(policy, allocated, 0);
}

/// A pod's allocation stops at the first container that gets no CPUs.
pub(super) fn count_failure(policy: &StaticPolicy) {
    add_to_counters(policy, &PodCpus::new(), 1);
}

fn add_to_counters(policy: &StaticPolicy, allocated: &PodCpus, failures: u64) {
    let containers = allocated.len() as u64;
    PINNING_REQUESTS.with([]).add(containers + failures);
    PINNING_ERRORS.with([]).add(failures);

    let needs_full_cores = u64::from(policy.options.full_cores_only);
    ALIGNED.with(["physical_cpu", "container"]).add(containers * needs_full_cores);
    ALIGNMENT_FAILURES.with(["physical_cpu", "container"]).add(failures * needs_full_cores);
    let in_one_cache =
        allocated.values().filter(|cpus| policy.topology.groups_of(Level::Cache, cpus).len() == 1);
    ALIGNED.with(["uncore_cache", "container"]).add(in_one_cache.count() as u64);
}

pub(super) fn set_pool_sizes(policy: &StaticPolicy, assignments: &Assignments) {
    let exclusive = all_exclusive_cpus(assignments);
    SHARED_POOL.with([]).set(policy.allocatable().difference(&exclusive).len() as f64 * 1000.0);
    EXCLUSIVE.with([]).set(exclusive.len() as f64);
    for (node, cpus) in policy.topology.groups(Level::NumaNode) {
        EXCLUSIVE_PER_NUMA.with([node.to_string().as_str()]).set(cpus.intersection(&exclusive).len() as f64);
    }
}
