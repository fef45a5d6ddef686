//! The CPU manager. With the `static` policy, containers of Guaranteed pods that request whole CPUs get them exclusively, and all
//! other containers run on the rest, the shared pool. With the policy `none` it does nothing.
//!
//! A pod has its CPUs from admission until it has finished. The assignments are checkpointed, because they outlive containers.

mod assignment;
mod checkpoint;
mod metrics;
mod policy;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod topology;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cri::messages::LinuxContainerResources;
use k8s_openapi::api::core::v1::{Container, Pod};
use offload::{IoMutex, IoMutexGuard};
use pod_rules::qos::{QosClass, class};
use tokio::sync::Notify;

use self::checkpoint::{Checkpoint, CheckpointError};
use self::policy::{Assignments, PodCpus, PolicyError, StaticPolicy};
use self::topology::{Topology, TopologyError};
use crate::config::Config;
use crate::resources::numa::{NumaSet, Supply};
use crate::rules::cpu_set::CpuSet;
use crate::rules::lifecycle::resize::Grants;
use crate::rules::pod::uid;
use crate::rules::podspec::quantity;
use crate::shared::online_cpus::SYSFS_DEVICES;
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::WorkerRegistry;

pub(crate) use self::policy::{AllocationError, exclusive_count};

/// The CFS quota that means none.
const UNLIMITED_QUOTA: i64 = -1;

/// Why the CPU manager cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CpuManagerError {
    #[error(transparent)]
    Topology(#[from] TopologyError),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error(
        "could not restore state from checkpoint: {cause}; drain this node and delete the CPU manager checkpoint file \
         {path} before restarting the kubelet"
    )]
    Checkpoint { path: PathBuf, cause: CheckpointError },
}

/// The default has the policy `none`.
#[derive(Debug, Default)]
pub(crate) struct CpuManager {
    policy: Option<StaticPolicy>,
    checkpoint_path: PathBuf,
    assignments: IoMutex<Assignments>,
    changed: Notify,
}

impl CpuManager {
    /// Reads the machine's topology and the checkpoint. Writes nothing.
    pub fn load(config: &Config) -> Result<Self, CpuManagerError> {
        Self::load_with(config, || Topology::discover(Path::new(SYSFS_DEVICES)))
    }

    fn load_with(
        config: &Config,
        topology: impl FnOnce() -> Result<Topology, TopologyError>,
    ) -> Result<Self, CpuManagerError> {
        let path = config.data_dir.join(checkpoint::FILE_NAME);
        let unusable = |cause| CpuManagerError::Checkpoint { path: path.clone(), cause };
        let checkpoint = Checkpoint::read(&path);

        let Some(options) = config.cpu_manager.static_policy else {
            match checkpoint {
                Ok(Some(checkpoint)) => checkpoint.check_for_none_policy().map_err(unusable)?,
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "ignoring the CPU manager checkpoint")
                }
            }
            return Ok(Self::default());
        };

        let reserved = &config.cpu_manager.reserved_cpus;
        let policy = StaticPolicy::new(topology()?, options, reserved, config.reserved.cpu_millis)?;
        let assignments = match checkpoint.map_err(unusable)? {
            Some(checkpoint) => checkpoint.restore(&policy).map_err(unusable)?,
            None => Assignments::new(),
        };

        Ok(Self {
            policy: Some(policy),
            checkpoint_path: path,
            assignments: IoMutex::new(assignments),
            changed: Notify::new(),
        })
    }

    fn lock(&self) -> IoMutexGuard<'_, Assignments> {
        self.assignments.lock()
    }

    /// Allocates the pod's exclusive CPUs. A container that has some keeps them.
    pub fn admit(&self, pod: &Pod) -> Result<(), AllocationError> {
        self.assign(pod, |policy, assigned, shared_pool| policy.allocate(pod, assigned, shared_pool))
    }

    /// The same for the pod's next container, on the NUMA nodes that the topology manager has chosen.
    pub fn admit_container(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: Option<NumaSet>,
    ) -> Result<(), AllocationError> {
        self.assign(pod, |policy, mut assigned, shared_pool| {
            policy.allocate_container(pod, container, nodes, &mut assigned, shared_pool)?;
            Ok(assigned)
        })
    }

    /// Where a container, or with `None` the whole pod, could get exclusive CPUs. Empty with the policy `none`.
    pub fn supplies(&self, pod: &Pod, container: Option<&Container>) -> BTreeMap<NumaSet, Supply> {
        let Some(policy) = &self.policy else { return BTreeMap::new() };
        let assignments = self.lock();
        let assigned = assignments.get(uid(pod)).cloned().unwrap_or_default();
        policy.supplies(pod, container, &assigned, &policy.shared_pool(&assignments))
    }

    fn assign(
        &self,
        pod: &Pod,
        allocate: impl FnOnce(&StaticPolicy, PodCpus, &CpuSet) -> Result<PodCpus, AllocationError>,
    ) -> Result<(), AllocationError> {
        let Some(policy) = &self.policy else { return Ok(()) };
        // The spec then has requests that were never granted.
        if pod_rules::resources::is_resize_infeasible(pod) {
            return Ok(());
        }

        let mut assignments = self.lock();
        let before = assignments.get(uid(pod)).cloned().unwrap_or_default();
        let allocated = allocate(policy, before.clone(), &policy.shared_pool(&assignments))
            .inspect_err(|_| metrics::count_failure(policy))?;
        if allocated == before {
            return Ok(());
        }

        let mut added = allocated.clone();
        added.retain(|name, _| !before.contains_key(name));
        metrics::count_allocation(policy, &added);

        assignments.insert(uid(pod).to_owned(), allocated);
        self.commit_assignments(policy, &assignments);
        Ok(())
    }

    /// Returns to the shared pool the CPUs of the pods whose UIDs are not kept.
    pub fn retain(&self, keep: &dyn Fn(&str) -> bool) {
        let Some(policy) = &self.policy else { return };
        let mut assignments = self.lock();
        let before = assignments.len();
        assignments.retain(|uid, _| keep(uid));
        if assignments.len() < before {
            self.commit_assignments(policy, &assignments);
        }
    }

    pub fn release(&self, uid: &str) {
        self.retain(&|other| other != uid);
    }

    /// Records changed assignments. A full disk must not fail pods, so a failed write is only repeated at the next change.
    fn commit_assignments(&self, policy: &StaticPolicy, assignments: &Assignments) {
        if let Err(error) = Checkpoint::new(policy, assignments).write(&self.checkpoint_path) {
            let path = self.checkpoint_path.display();
            tracing::error!(%error, %path, "failed to write the CPU manager checkpoint");
        }
        metrics::set_pool_sizes(policy, assignments);
        self.changed.notify_one();
    }

    /// The CPUs that may become exclusive.
    pub fn allocatable(&self) -> CpuSet {
        self.policy.as_ref().map(StaticPolicy::allocatable).unwrap_or_default()
    }

    pub fn exclusive_cpus(&self, uid: &str, container: &str) -> Option<CpuSet> {
        self.lock().get(uid)?.get(container).cloned()
    }

    /// Whether the pod's cgroup must have no CFS quota.
    pub fn has_exclusive_cpus(&self, uid: &str) -> bool {
        self.lock().contains_key(uid)
    }

    /// The CPUs that a container runs on; empty for any.
    fn cpus_of(&self, uid: &str, container: &str) -> CpuSet {
        if let Some(exclusive) = self.exclusive_cpus(uid, container) {
            return exclusive;
        }
        match &self.policy {
            Some(policy) => policy.shared_pool(&self.lock()),
            None => CpuSet::default(),
        }
    }

    /// Sets the CPUs of a container that is being created.
    pub fn pin(&self, uid: &str, container: &str, resources: &mut LinuxContainerResources) {
        resources.cpuset_cpus = self.cpus_of(uid, container).to_string();
        self.lift_quota(uid, container, resources);
    }

    /// Exclusive CPUs limit a container already, and a quota would still throttle it at times.
    pub fn lift_quota(&self, uid: &str, container: &str, resources: &mut LinuxContainerResources) {
        if self.exclusive_cpus(uid, container).is_some() {
            resources.cpu_quota = UNLIMITED_QUOTA;
        }
    }

    /// Why a resize is infeasible, if it is: assignments do not change, and a Guaranteed pod's would have to.
    pub fn infeasible_resize_message(&self, pod: &Pod, granted: &Grants, desired: &Grants) -> Option<String> {
        if self.policy.is_none() || class(pod) != QosClass::Guaranteed {
            return None;
        }

        let request = |grants: &Grants, name: &str| quantity(grants.get(name)?.requests.as_ref(), "cpu");
        let changes_cpu = desired.keys().any(|name| request(granted, name) != request(desired, name));
        let message = "Resize is infeasible for Guaranteed Pods alongside CPU Manager policy \"static\"";
        changes_cpu.then(|| message.to_owned())
    }

    /// Keeps running containers on their CPUs: at once when the shared pool changes, and every `period` for those that were
    /// starting then, or whose update failed.
    pub async fn reconcile(
        self: Arc<Self>,
        runtime: Arc<dyn Runtime>,
        workers: WorkerRegistry,
        period: Duration,
    ) {
        let Some(policy) = &self.policy else { return };
        metrics::create_series(policy);
        self.commit_assignments(policy, &self.lock());

        // By container ID.
        let mut applied = BTreeMap::<String, CpuSet>::new();
        loop {
            let mut previous = std::mem::take(&mut applied);
            for running in workers.running_containers() {
                let cpus = self.cpus_of(&running.pod_uid, &running.name);
                if !cpus.is_empty() && previous.remove(&running.id).as_ref() != Some(&cpus) {
                    // Runtimes leave the resources that are zero as they are.
                    let update =
                        LinuxContainerResources { cpuset_cpus: cpus.to_string(), ..Default::default() };
                    if let Err(error) = runtime.update_container(&running.id, update).await {
                        tracing::warn!(%error, container = running.id, %cpus, "failed to set a container's CPUs; retrying");
                        continue;
                    }
                }
                applied.insert(running.id, cpus);
            }

            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(period) => {}
            }
        }
    }
}
