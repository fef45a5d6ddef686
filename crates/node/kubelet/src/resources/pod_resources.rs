//! The PodResources API: the exclusive CPUs and the devices of each container, for monitoring agents and network plugins.
//! Memory is not pinned to containers, so none is reported.

use std::future::ready;
use std::sync::Arc;

use grpc::{Service, Status};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::resources::cpu_manager::CpuManager;
use crate::resources::devices::DeviceManager;
use crate::resources::devices::messages::*;
use crate::resources::dra::DraManager;
use crate::rules::cpu_set::CpuSet;
use crate::rules::pod::{is_sidecar, name, namespace, spec, uid};
use crate::shared::worker_registry::WorkerRegistry;

#[derive(Clone)]
pub(crate) struct Sources {
    pub cpus: Arc<CpuManager>,
    pub devices: Arc<DeviceManager>,
    pub dra: Arc<DraManager>,
    pub workers: WorkerRegistry,
}

pub(crate) fn service(sources: Sources) -> Service {
    let for_list = sources.clone();
    let for_get = sources.clone();
    Service::default()
        .unary("/v1.PodResourcesLister/List", move |Empty {}| ready(Ok(for_list.list())))
        .unary("/v1.PodResourcesLister/Get", move |request| ready(for_get.get(request)))
        .unary("/v1.PodResourcesLister/GetAllocatableResources", move |Empty {}| {
            ready(Ok(sources.allocatable()))
        })
}

impl Sources {
    fn list(&self) -> ListPodResourcesResponse {
        let pods = self.workers.active_pods();
        let pod_resources = pods.iter().map(|pod| resources_of_pod(self, pod)).collect();
        ListPodResourcesResponse { pod_resources }
    }

    fn get(&self, request: GetPodResourcesRequest) -> Result<GetPodResourcesResponse, Status> {
        let GetPodResourcesRequest { pod_name, pod_namespace } = request;
        let pods = self.workers.active_pods();
        match pods.iter().find(|pod| namespace(pod) == pod_namespace && name(pod) == pod_name) {
            Some(pod) => Ok(GetPodResourcesResponse { pod_resources: Some(resources_of_pod(self, pod)) }),
            None => Err(Status::unknown(format!("pod {pod_name} in namespace {pod_namespace} not found"))),
        }
    }

    fn allocatable(&self) -> AllocatableResourcesResponse {
        let cpu_ids = cpu_ids(&self.cpus.allocatable());
        AllocatableResourcesResponse { devices: self.devices.allocatable(), cpu_ids }
    }
}

fn cpu_ids(cpus: &CpuSet) -> Vec<i64> {
    cpus.iter().map(i64::from).collect()
}

fn resources_of_pod(sources: &Sources, pod: &Pod) -> PodResources {
    let Sources { cpus, devices, dra, .. } = sources;
    // Init containers are omitted, except for sidecars.
    let sidecars = spec(pod).init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let resources = |container: &Container| ContainerResources {
        name: container.name.clone(),
        devices: devices.allocated(uid(pod), &container.name),
        cpu_ids: cpu_ids(&cpus.exclusive_cpus(uid(pod), &container.name).unwrap_or_default()),
        // A container has none until its claims are prepared.
        dynamic_resources: dra.resources(pod, container).unwrap_or_default(),
    };

    PodResources {
        name: name(pod).to_owned(),
        namespace: namespace(pod).to_owned(),
        containers: sidecars.chain(&spec(pod).containers).map(resources).collect(),
    }
}
