//! A container's cgroup limits. In the CRI, zero and empty mean "not set".

use anyhow::{Result, ensure};
use cri::messages::LinuxContainerResources;
use oci_spec::runtime::{LinuxCpu, LinuxHugepageLimit, LinuxMemory, LinuxResources};

use crate::node::Node;

fn if_set<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    if *value == T::default() { None } else { Some(value.clone()) }
}

pub fn build(node: &Node, requested: &LinuxContainerResources) -> Result<LinuxResources> {
    let mut resources = LinuxResources::default();
    let Some(hierarchy) = &node.hierarchy else { return Ok(resources) };

    let mut cpu = LinuxCpu::default();
    cpu.set_shares(if_set(&requested.cpu_shares.try_into()?));
    cpu.set_period(if_set(&requested.cpu_period.try_into()?)).set_quota(if_set(&requested.cpu_quota));
    cpu.set_cpus(if_set(&requested.cpuset_cpus)).set_mems(if_set(&requested.cpuset_mems));
    resources.set_cpu(Some(cpu));

    if let Some(limit) = if_set(&requested.memory_limit_in_bytes) {
        // This limit is on memory and swap together, so by default there is no swap.
        let with_swap = if_set(&requested.memory_swap_limit_in_bytes).unwrap_or(limit);
        let mut memory = LinuxMemory::default();
        memory.set_limit(Some(limit)).set_swap(hierarchy.limits_swap().then_some(with_swap));
        resources.set_memory(Some(memory));
    }

    if node.limits_huge_pages {
        for pages in &requested.hugepage_limits {
            let mut limit = LinuxHugepageLimit::default();
            limit.set_page_size(pages.page_size.clone()).set_limit(pages.limit.try_into()?);
            resources.hugepage_limits_mut().get_or_insert_default().push(limit);
        }
    }

    for (file, value) in &requested.unified {
        ensure!(node.has_cgroup_v2(), "the cgroup setting {file:?} needs cgroup v2");
        ensure!(!file.contains('/'), "invalid cgroup setting {file:?}");
        resources.unified_mut().get_or_insert_default().insert(file.clone(), value.clone());
    }
    Ok(resources)
}

/// An update changes only what it sets.
pub fn merge(current: &LinuxContainerResources, update: &LinuxContainerResources) -> LinuxContainerResources {
    let current = current.clone();
    // An old swap limit could be below a new memory limit.
    let kept_swap_limit =
        if update.memory_limit_in_bytes == 0 { current.memory_swap_limit_in_bytes } else { 0 };
    let mut unified = current.unified;
    unified.extend(update.unified.clone());

    LinuxContainerResources {
        cpu_period: if_set(&update.cpu_period).unwrap_or(current.cpu_period),
        cpu_quota: if_set(&update.cpu_quota).unwrap_or(current.cpu_quota),
        cpu_shares: if_set(&update.cpu_shares).unwrap_or(current.cpu_shares),
        memory_limit_in_bytes: if_set(&update.memory_limit_in_bytes).unwrap_or(current.memory_limit_in_bytes),
        memory_swap_limit_in_bytes: if_set(&update.memory_swap_limit_in_bytes).unwrap_or(kept_swap_limit),
        // No runtime changes it for running processes.
        oom_score_adj: current.oom_score_adj,
        cpuset_cpus: if_set(&update.cpuset_cpus).unwrap_or(current.cpuset_cpus),
        cpuset_mems: if_set(&update.cpuset_mems).unwrap_or(current.cpuset_mems),
        hugepage_limits: if_set(&update.hugepage_limits).unwrap_or(current.hugepage_limits),
        unified,
    }
}
