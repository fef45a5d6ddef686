//! The `static` policy: which containers get exclusive CPUs, and from which CPUs. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use pod_rules::qos::{QosClass, class};
use pod_rules::resources::is_pod_level;

use super::assignment::{MAX_DISTRIBUTED_NUMA_NODES, take_distributed, take_packed};
use super::topology::{Level, Topology};
use crate::config::cpu_manager::StaticPolicyOptions;
use crate::resources::numa::{NumaSet, Supply};
use crate::rules::cpu_set::CpuSet;
use crate::rules::pod::{all_containers, init_containers, is_sidecar, spec};
use crate::rules::podspec::quantity;

/// The exclusive CPUs of one pod, by container name.
pub(super) type PodCpus = BTreeMap<String, CpuSet>;
/// By pod UID.
pub(super) type Assignments = BTreeMap<String, PodCpus>;

/// Settings that do not fit the machine.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PolicyError {
    #[error("reservedSystemCPUs: {reserved} is not a subset of the online CPUs {online}")]
    ReservedOffline { reserved: CpuSet, online: CpuSet },
    #[error("cpuManagerPolicy: unable to reserve {count} CPUs of the online CPUs {online}")]
    ReservationTooLarge { count: usize, online: CpuSet },
    #[error(
        "cpuManagerPolicyOptions: distribute-cpus-across-numa supports at most {MAX_DISTRIBUTED_NUMA_NODES} NUMA nodes"
    )]
    TooManyNumaNodes,
}

/// Why a pod cannot have its exclusive CPUs, with upstream's messages.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AllocationError {
    #[error(
        "Allocate failed due to not enough cpus available to satisfy request: requested={requested}, \
         available={available}, which is unexpected"
    )]
    NotEnoughCpus { requested: usize, available: usize },
    #[error("SMT Alignment Error: requested {requested} cpus not multiple cpus per core = {threads}")]
    PartOfCore { requested: usize, threads: usize },
    #[error(
        "SMT Alignment Error: not enough free physical CPUs: available physical CPUs = {available}, \
         requested CPUs = {requested}, CPUs per core = {threads}"
    )]
    NotEnoughCores { requested: usize, available: usize, threads: usize },
}

impl AllocationError {
    /// The reason in the pod's status.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NotEnoughCpus { .. } => "UnexpectedAdmissionError",
            Self::PartOfCore { .. } | Self::NotEnoughCores { .. } => "SMTAlignmentError",
        }
    }
}

#[derive(Debug)]
pub(super) struct StaticPolicy {
    pub topology: Topology,
    pub options: StaticPolicyOptions,
    /// Never exclusive.
    pub reserved: CpuSet,
}

impl StaticPolicy {
    /// Without `reserved` CPUs, it chooses as many as cover `reserved_millis`.
    pub fn new(
        topology: Topology,
        options: StaticPolicyOptions,
        reserved: &CpuSet,
        reserved_millis: u64,
    ) -> Result<Self, PolicyError> {
        let online = topology.all();
        if !reserved.is_subset(&online) {
            return Err(PolicyError::ReservedOffline { reserved: reserved.clone(), online });
        }
        if options.distribute_across_numa
            && topology.groups(Level::NumaNode).len() > MAX_DISTRIBUTED_NUMA_NODES
        {
            return Err(PolicyError::TooManyNumaNodes);
        }

        let mut policy = Self { topology, options, reserved: reserved.clone() };
        if reserved.is_empty() {
            let count = usize::try_from(reserved_millis.div_ceil(1000)).unwrap_or(usize::MAX);
            if count > online.len() {
                return Err(PolicyError::ReservationTooLarge { count, online });
            }
            policy.reserved = policy.take(&online, count);
        }
        Ok(policy)
    }

    /// The CPUs that containers may run on, exclusively or not.
    pub fn usable(&self) -> CpuSet {
        if self.options.strict_reservation { self.allocatable() } else { self.topology.all() }
    }

    /// The CPUs that may become exclusive.
    pub fn allocatable(&self) -> CpuSet {
        self.topology.all().difference(&self.reserved)
    }

    /// The CPUs of all containers without exclusive ones.
    pub fn shared_pool(&self, assignments: &Assignments) -> CpuSet {
        self.usable().difference(&all_exclusive_cpus(assignments))
    }

    /// Chooses the CPUs of all containers of a pod, or of none. Those in `assigned` keep theirs.
    pub fn allocate(
        &self,
        pod: &Pod,
        mut assigned: PodCpus,
        shared_pool: &CpuSet,
    ) -> Result<PodCpus, AllocationError> {
        for container in all_containers(pod) {
            self.allocate_container(pod, container, None, &mut assigned, shared_pool)?;
        }
        Ok(assigned)
    }

    /// Adds the CPUs of the pod's next container to `assigned`, from `nodes` as far as possible.
    pub fn allocate_container(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: Option<NumaSet>,
        assigned: &mut PodCpus,
        shared_pool: &CpuSet,
    ) -> Result<(), AllocationError> {
        let requested = exclusive_count(pod, container);
        if requested == 0 || assigned.contains_key(&container.name) {
            return Ok(());
        }

        let free = shared_pool.difference(&self.reserved).difference(&union_of(assigned));
        let available = free.union(&reusable_cpus(pod, assigned));
        self.check_available(&available, requested)?;

        let groups = self.topology.groups(Level::NumaNode).iter();
        let wanted = groups.filter(|(id, _)| nodes.is_none_or(|nodes| nodes.contains(**id)));
        let aligned = available.intersection(&wanted.flat_map(|(_, cpus)| cpus.iter()).collect());
        let cpus = if aligned.len() >= requested {
            self.take(&aligned, requested)
        } else {
            aligned.union(&self.take(&available.difference(&aligned), requested - aligned.len()))
        };
        assigned.insert(container.name.clone(), cpus);
        Ok(())
    }

    /// The CPUs of each NUMA node that a container, or with `None` the whole pod, could get.
    pub fn supplies(
        &self,
        pod: &Pod,
        container: Option<&Container>,
        assigned: &PodCpus,
        shared_pool: &CpuSet,
    ) -> BTreeMap<NumaSet, Supply> {
        // After a reboot the checkpoint still has the pod's CPUs, and its devices must follow them.
        let reusable = match container {
            Some(container) => {
                assigned.get(&container.name).cloned().unwrap_or_else(|| reusable_cpus(pod, assigned))
            }
            None => union_of(assigned),
        };
        let free = shared_pool.difference(&self.reserved);

        let mut supplies = BTreeMap::new();
        for (id, cpus) in self.topology.groups(Level::NumaNode) {
            let supply = Supply {
                total: cpus.len(),
                free: cpus.intersection(&free).len(),
                reusable: cpus.intersection(&reusable).len(),
            };
            supplies.insert(NumaSet::of([*id]), supply);
        }
        supplies
    }

    fn check_available(&self, free: &CpuSet, requested: usize) -> Result<(), AllocationError> {
        if self.options.full_cores_only {
            let threads = self.topology.cpus_per(Level::Core);
            if !requested.is_multiple_of(threads) {
                return Err(AllocationError::PartOfCore { requested, threads });
            }

            // The sibling of a reserved CPU can never be part of a whole core.
            let reserved_cores = self.topology.groups_of(Level::Core, &self.reserved);
            let reserved: CpuSet = reserved_cores.iter().flat_map(|(_, core)| core.iter()).collect();
            let available = free.difference(&reserved).len();
            if requested > available {
                return Err(AllocationError::NotEnoughCores { requested, available, threads });
            }
        }

        if requested > free.len() {
            return Err(AllocationError::NotEnoughCpus { requested, available: free.len() });
        }
        Ok(())
    }

    fn take(&self, free: &CpuSet, count: usize) -> CpuSet {
        if !self.options.distribute_across_numa {
            return take_packed(&self.topology, free, count, self.options.align_by_cache);
        }
        let unit = if self.options.full_cores_only { self.topology.cpus_per(Level::Core) } else { 1 };
        take_distributed(&self.topology, free, count, unit)
    }
}

fn union_of(assigned: &PodCpus) -> CpuSet {
    assigned.values().flat_map(CpuSet::iter).collect()
}

/// Init containers have exited before later containers start, unless they are sidecars.
fn reusable_cpus(pod: &Pod, assigned: &PodCpus) -> CpuSet {
    let mut reusable = CpuSet::default();
    for (position, container) in all_containers(pod).enumerate() {
        let Some(cpus) = assigned.get(&container.name) else { continue };
        let exits_first = position < init_containers(pod).len() && !is_sidecar(container);
        reusable = if exits_first { reusable.union(cpus) } else { reusable.difference(cpus) };
    }
    reusable
}

/// The CPUs that any container has for itself.
pub(super) fn all_exclusive_cpus(assignments: &Assignments) -> CpuSet {
    assignments.values().flat_map(BTreeMap::values).flat_map(CpuSet::iter).collect()
}

/// The number of exclusive CPUs of a container: its request, if that is whole and its pod is Guaranteed.
/// See upstream's `guaranteedCPUs`.
pub(crate) fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    // Containers share pod-level resources, which exclusive CPUs would prevent.
    let pod_level = spec(pod).resources.iter().flat_map(|resources| [&resources.requests, &resources.limits]);
    let has_pod_level = pod_level.flatten().flat_map(BTreeMap::keys).any(|name| is_pod_level(name));
    if has_pod_level || class(pod) != QosClass::Guaranteed {
        return 0;
    }

    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let millis = quantity(requests, "cpu").map_or(0, |cpu| cpu.millis());
    if millis % 1000 == 0 { usize::try_from(millis / 1000).unwrap_or(0) } else { 0 }
}
