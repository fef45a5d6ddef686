//! The topology manager: allocates a pod's exclusive CPUs and its devices together, on the NUMA nodes that `numa` chooses. With
//! the policy `none`, it only passes the pod to the device manager.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::{Container, Pod};
use offload::PathExt;
use small_code::CollectBTree;

use crate::config::Config;
use crate::config::topology_manager::{DEFAULT_MAX_NODES, MAX_NODES, Policy, Scope, TopologySettings};
use crate::resources::cpu_manager::{self, CpuManager, exclusive_count};
use crate::resources::devices::{self, DeviceAdmission, DeviceManager, requested_devices};
use crate::resources::numa::{AffinityError, Aligner, Demand, NumaSet};
use crate::rules::pod::{all_containers, uid};
use crate::rules::podspec::peak_sum;
use crate::shared::online_cpus::{self, SYSFS_DEVICES};

/// Every subset of the nodes is considered for each container.
const SUPPORTED_NODES: usize = 16;
const CPU: &str = "cpu";

#[derive(Debug, thiserror::Error)]
pub(crate) enum AdmissionError {
    #[error(transparent)]
    Affinity(#[from] AffinityError),
    #[error(transparent)]
    Cpus(#[from] cpu_manager::AllocationError),
    #[error("Allocate failed due to {0}, which is unexpected")]
    Devices(#[from] devices::AllocationError),
}

impl AdmissionError {
    /// The reason in the pod's status.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Affinity(_) => "TopologyAffinityError",
            Self::Cpus(error) => error.reason(),
            Self::Devices(_) => "UnexpectedAdmissionError",
        }
    }
}

/// Reads the machine's NUMA nodes, unless the policy is `none`.
pub(crate) fn load_aligner(config: &Config) -> anyhow::Result<Option<Aligner>> {
    if config.topology_manager.policy == Policy::None {
        return Ok(None);
    }

    let directory = Path::new(SYSFS_DEVICES).join("node");
    let aligner = discover(config.topology_manager, &directory);
    aligner.map(Some).map_err(|error| anyhow!("topologyManagerPolicy: {}: {error}", directory.display()))
}

fn discover(settings: TopologySettings, directory: &Path) -> anyhow::Result<Aligner> {
    let mut distances = BTreeMap::new();
    // A kernel without NUMA support has no such directory.
    if !directory.try_is_present()? {
        distances.insert(0, vec![0]);
        return Ok(Aligner { settings, distances });
    }

    let online = online_cpus::read(&directory.join("online"))?;
    if online.len() > SUPPORTED_NODES || online.iter().any(|id| id > NumaSet::MAX_ID) {
        bail!("at most {SUPPORTED_NODES} NUMA nodes with IDs up to {} are supported", NumaSet::MAX_ID);
    }
    let allowed = settings.max_nodes.unwrap_or(DEFAULT_MAX_NODES);
    if online.len() > allowed {
        bail!("the machine has more than {allowed} NUMA nodes; raise the option {MAX_NODES}");
    }

    for id in online.iter() {
        let row = offload::fs::read_to_string(directory.join(format!("node{id}/distance")))?;
        distances.insert(id, row.split_whitespace().map(str::parse).collect::<Result<_, _>>()?);
    }
    Ok(Aligner { settings, distances })
}

pub(crate) struct TopologyManager {
    aligner: Option<Aligner>,
    cpus: Arc<CpuManager>,
    devices: Arc<DeviceManager>,
    /// Held from the choice of nodes until their resources are taken.
    admitting: tokio::sync::Mutex<()>,
}

impl TopologyManager {
    pub fn new(aligner: Option<Aligner>, cpus: Arc<CpuManager>, devices: Arc<DeviceManager>) -> Self {
        Self { aligner, cpus, devices, admitting: tokio::sync::Mutex::default() }
    }

    /// Whether the pod gets exclusive CPUs from [`Self::admit`], and not from the sync loop.
    pub fn allocates_cpus_of(&self, pod: &Pod) -> bool {
        self.aligner.is_some()
            && all_containers(pod).any(|container| exclusive_count(pod, container) > 0)
            && !self.devices.has_admitted(uid(pod))
    }

    /// A pod that ran before the kubelet started keeps what it has.
    pub async fn admit(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let Some(aligner) = &self.aligner else { return Ok(self.devices.admit(pod).await?) };
        let Some(devices) = self.devices.begin_admission(pod).await else { return Ok(()) };

        let _admitting = self.admitting.lock().await;
        self.allocate_aligned(aligner, pod, devices).await.inspect_err(|_| self.cpus.release(uid(pod)))
    }

    async fn allocate_aligned(
        &self,
        aligner: &Aligner,
        pod: &Pod,
        mut devices: DeviceAdmission<'_>,
    ) -> Result<(), AdmissionError> {
        let mut nodes = None;
        if aligner.settings.scope == Scope::Pod {
            nodes = aligner.choose(&self.demands(pod, None, &devices))?;
        }

        for container in all_containers(pod) {
            if aligner.settings.scope == Scope::Container {
                nodes = aligner.choose(&self.demands(pod, Some(container), &devices))?;
            }
            self.cpus.admit_container(pod, container, nodes)?;
            devices.allocate(container, nodes).await?;
        }
        devices.commit();
        Ok(())
    }

    /// The demands of one container, or with `None` of the pod at its peak.
    fn demands(
        &self,
        pod: &Pod,
        container: Option<&Container>,
        devices: &DeviceAdmission<'_>,
    ) -> Vec<Demand> {
        let device_names = all_containers(pod).flat_map(requested_devices).map(|(name, _)| name);
        let resources: BTreeSet<String> = device_names.chain([CPU.to_owned()]).collect_btree();

        let mut demands = Vec::new();
        for resource in resources {
            let requested = |container: &Container| requested_count(pod, container, &resource);
            let count = container.map_or_else(|| peak_sum(pod, requested), requested);
            let supplies = if resource == CPU {
                self.cpus.supplies(pod, container)
            } else {
                devices.supplies(&resource)
            };

            // A resource without NUMA information fits any node.
            if let Ok(count @ 1..) = usize::try_from(count)
                && !supplies.is_empty()
            {
                demands.push(Demand { count, supplies });
            }
        }
        demands
    }
}

fn requested_count(pod: &Pod, container: &Container, resource: &str) -> i64 {
    let count = match resource {
        CPU => exclusive_count(pod, container),
        _ => requested_devices(container).find(|(name, _)| name == resource).map_or(0, |(_, count)| count),
    };
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use serde_json::json;

    use super::*;
    use crate::fake_api::FakeApi;
    use crate::resources::cpu_manager::tests::{load_with_two_numa_nodes, static_config};
    use crate::resources::devices::tests::{RESOURCE, register_plugin};

    /// Admits pods whose containers request CPUs and devices, and describes what each pod got.
    ///
    /// NUMA node 0 has the CPUs 0-3, of which 0 is reserved, and the device `a`. Node 1 has the CPUs 4-7, `b` and `c`.
    async fn admit_in_turn(scope: Scope, pods: &[&[(u32, u32)]]) -> Vec<String> {
        let data = tempfile::tempdir().expect("a directory");
        let config = static_config(data.path());
        let devices = DeviceManager::new(FakeApi::default().context(Clock::system()), &config);
        let _plugin = register_plugin(&devices, "a@0 b@1 c@1").await;
        let cpus = Arc::new(load_with_two_numa_nodes(&config));
        let settings =
            TopologySettings { policy: Policy::SingleNumaNode, scope, ..TopologySettings::default() };
        let aligner = Aligner { settings, distances: [(0, vec![10, 20]), (1, vec![20, 10])].into() };
        let manager = TopologyManager::new(Some(aligner), cpus.clone(), devices.clone());

        let mut results = Vec::new();
        for (index, requests) in pods.iter().enumerate() {
            let containers = requests.iter().enumerate().map(|(name, (cpus, devices))| {
                let amounts =
                    json!({"cpu": cpus.to_string(), "memory": "1Mi", RESOURCE: devices.to_string()});
                json!({"name": name.to_string(), "resources": {"requests": amounts, "limits": amounts}})
            });
            let pod = json!({"metadata": {"uid": index.to_string()}, "spec": {"containers": Vec::from_iter(containers)}});
            let pod = serde_json::from_value(pod).expect("a pod");

            let mut parts =
                Vec::from_iter(manager.admit(&pod).await.err().map(|error| error.reason().to_owned()));
            for Container { name, .. } in all_containers(&pod) {
                parts.extend(cpus.exclusive_cpus(uid(&pod), name).map(|cpus| cpus.to_string()));
                parts.extend(
                    devices.allocated(uid(&pod), name).into_iter().flat_map(|device| device.device_ids),
                );
            }
            results.push(parts.join(" "));
        }
        results
    }

    #[tokio::test]
    async fn cpus_and_devices_share_a_numa_node_and_a_rejected_pod_keeps_neither() {
        let results =
            admit_in_turn(Scope::Container, &[&[(1, 2)], &[(1, 1), (4, 0)], &[(2, 1), (2, 0)]]).await;
        assert_eq!(results, ["4 b c", "TopologyAffinityError", "1-2 a 5-6"]);
    }

    #[tokio::test]
    async fn the_pod_scope_keeps_containers_together() {
        let results = admit_in_turn(Scope::Pod, &[&[(3, 0), (2, 0)], &[(2, 1), (2, 0)]]).await;
        assert_eq!(results, ["TopologyAffinityError", "4-5 c 6-7"]);
    }

    #[test]
    fn more_than_eight_numa_nodes_need_the_option() {
        let root = tempfile::tempdir().expect("a directory");
        std::fs::write(root.path().join("online"), "0-8\n").expect("written");
        for id in 0..9 {
            std::fs::create_dir(root.path().join(format!("node{id}"))).expect("created");
            std::fs::write(root.path().join(format!("node{id}/distance")), "10 ".repeat(9)).expect("written");
        }

        let mut settings = TopologySettings::default();
        assert!(discover(settings, root.path()).unwrap_err().to_string().contains(MAX_NODES));
        settings.max_nodes = Some(9);
        assert_eq!(discover(settings, root.path()).expect("allowed").distances[&8], [10; 9]);
    }
}
