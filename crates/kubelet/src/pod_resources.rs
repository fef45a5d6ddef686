//! The PodResources API: the devices of each container, for monitoring agents and network plugins. CPUs and memory are
//! not pinned to containers, so none are reported.

use std::future::ready;
use std::sync::Arc;

use grpc::{Service, Status};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::devices::DeviceManager;
use crate::devices::messages::*;
use crate::dra::DraManager;
use crate::pod::{is_sidecar, name, namespace, spec, uid};
use crate::worker_registry::WorkerRegistry;

pub(crate) fn service(
    devices: &Arc<DeviceManager>,
    dra: &Arc<DraManager>,
    workers: &WorkerRegistry,
) -> Service {
    let all = (devices.clone(), dra.clone(), workers.clone());
    let one = all.clone();
    let usable = devices.clone();
    Service::default()
        .unary("/v1.PodResourcesLister/List", move |Empty {}| {
            let (devices, dra, workers) = &all;
            let pod_resources = workers.active().iter().map(|pod| of_pod(devices, dra, pod)).collect();
            ready(Ok(ListPodResourcesResponse { pod_resources }))
        })
        .unary("/v1.PodResourcesLister/Get", move |requested: GetPodResourcesRequest| {
            let (devices, dra, workers) = &one;
            let GetPodResourcesRequest { pod_name, pod_namespace } = requested;
            let mut pods = workers.active().into_iter();
            let found = pods.find(|pod| (namespace(pod), name(pod)) == (&pod_namespace, &pod_name));
            let detail = || Status::unknown(format!("pod {pod_name} in namespace {pod_namespace} not found"));
            let response =
                |pod: Arc<Pod>| GetPodResourcesResponse { pod_resources: Some(of_pod(devices, dra, &pod)) };
            ready(found.map(response).ok_or_else(detail))
        })
        .unary("/v1.PodResourcesLister/GetAllocatableResources", move |Empty {}| {
            ready(Ok(AllocatableResourcesResponse { devices: usable.allocatable() }))
        })
}

fn of_pod(devices: &DeviceManager, dra: &DraManager, pod: &Pod) -> PodResources {
    // Init containers are omitted, except for sidecars.
    let lasting = spec(pod).init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let resources = |container: &Container| ContainerResources {
        name: container.name.clone(),
        devices: devices.allocated(uid(pod), &container.name),
        // A container has none until its claims are prepared.
        dynamic_resources: dra.resources(pod, container).unwrap_or_default(),
    };
    PodResources {
        name: name(pod).to_owned(),
        namespace: namespace(pod).to_owned(),
        containers: lasting.chain(&spec(pod).containers).map(resources).collect(),
    }
}
