//! The PodResources API: the exclusive CPUs and the devices of each container, for monitoring agents and network plugins.
//! Memory is not pinned to containers, so none is reported.

use std::future::ready;
use std::sync::Arc;

use grpc::{Service, Status};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::cpu_manager::CpuManager;
use crate::cpu_set::CpuSet;
use crate::devices::DeviceManager;
use crate::devices::messages::*;
use crate::dra::DraManager;
use crate::pod::{is_sidecar, name, namespace, spec, uid};
use crate::worker_registry::WorkerRegistry;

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
        .unary("/v1.PodResourcesLister/List", move |Empty {}| {
            let pod_resources =
                for_list.workers.active_pods().iter().map(|pod| resources_of_pod(&for_list, pod)).collect();
            ready(Ok(ListPodResourcesResponse { pod_resources }))
        })
        .unary("/v1.PodResourcesLister/Get", move |request: GetPodResourcesRequest| {
            let GetPodResourcesRequest { pod_name, pod_namespace } = request;
            let mut pods = for_get.workers.active_pods().into_iter();
            let found = pods.find(|pod| (namespace(pod), name(pod)) == (&pod_namespace, &pod_name));
            let not_found =
                || Status::unknown(format!("pod {pod_name} in namespace {pod_namespace} not found"));
            let response = |pod: Arc<Pod>| GetPodResourcesResponse {
                pod_resources: Some(resources_of_pod(&for_get, &pod)),
            };
            ready(found.map(response).ok_or_else(not_found))
        })
        .unary("/v1.PodResourcesLister/GetAllocatableResources", move |Empty {}| {
            let cpu_ids = cpu_ids(&sources.cpus.allocatable());
            ready(Ok(AllocatableResourcesResponse { devices: sources.devices.allocatable(), cpu_ids }))
        })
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
