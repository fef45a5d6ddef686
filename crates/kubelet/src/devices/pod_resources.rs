//! Who has which devices, for whoever asks at the kubelet's socket: exporters of metrics, networks, schedulers of their own.
//! Processors and memory are not given to containers one by one here, so nothing is said of them.

use std::future::ready;
use std::sync::Arc;

use grpc::{Service, Status};
use k8s_openapi::api::core::v1::{Container, Pod};

use super::Devices;
use super::messages::*;
use crate::lifecycle::{is_sidecar, uid};
use crate::pods::Workers;
use crate::podspec::{name, namespace, spec};

/// What clients call.
pub(super) fn service(devices: &Arc<Devices>, workers: &Workers) -> Service {
    let all = (devices.clone(), workers.clone());
    let one = all.clone();
    let usable = devices.clone();
    Service::default()
        .unary("/v1.PodResourcesLister/List", move |Empty {}| {
            let (devices, workers) = &all;
            let pod_resources = workers.active().iter().map(|pod| of_pod(devices, pod)).collect();
            ready(Ok(ListPodResourcesResponse { pod_resources }))
        })
        .unary("/v1.PodResourcesLister/Get", move |asked: GetPodResourcesRequest| {
            let (devices, workers) = &one;
            let GetPodResourcesRequest { pod_name, pod_namespace } = asked;
            let mut pods = workers.active().into_iter();
            let found = pods.find(|pod| (namespace(pod), name(pod)) == (&pod_namespace, &pod_name));
            let words = || Status::unknown(format!("pod {pod_name} in namespace {pod_namespace} not found"));
            let answer =
                |pod: Arc<Pod>| GetPodResourcesResponse { pod_resources: Some(of_pod(devices, &pod)) };
            ready(found.map(answer).ok_or_else(words))
        })
        .unary("/v1.PodResourcesLister/GetAllocatableResources", move |Empty {}| {
            ready(Ok(AllocatableResourcesResponse { devices: usable.lock().book.usable() }))
        })
}

fn of_pod(devices: &Devices, pod: &Pod) -> PodResources {
    let state = devices.lock();
    // Init containers had their time, sidecars apart.
    let lasting = spec(pod).init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let resources = |container: &Container| ContainerResources {
        name: container.name.clone(),
        devices: state.book.devices_of(uid(pod), &container.name),
        // A container has none until its claims are prepared.
        dynamic_resources: devices.dra.resources(pod, container).unwrap_or_default(),
    };
    PodResources {
        name: name(pod).to_owned(),
        namespace: namespace(pod).to_owned(),
        containers: lasting.chain(&spec(pod).containers).map(resources).collect(),
    }
}
