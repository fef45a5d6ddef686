//! The pods behind a Service and their addresses and ports, shared by the Endpoints and EndpointSlice controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use component::ObjectKey;
use component::informer::{Change, Informer};
use component::workqueue::WorkQueue;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use pod_rules::view::{ContainerRole, PodView};

use crate::indices::ByLabel;
use crate::{Informers, wiring};

/// The label on the endpoints of a headless Service.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The Service's selector; `None` if its endpoints are not derived from pods.
pub(crate) fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    let spec = service.spec.as_ref()?;
    let external = spec.type_.as_deref() == Some("ExternalName");
    spec.selector.as_ref().filter(|selector| !external && !selector.is_empty())
}

fn selects(service: &Service, pod: &PartialPod) -> bool {
    let labels = pod.metadata.labels.as_ref();
    let has = |key: &String| labels.and_then(|labels| labels.get(key));
    selector(service).is_some_and(|selector| selector.iter().all(|(key, value)| has(key) == Some(value)))
}

/// A superset of the Service's pods.
pub(crate) fn candidates(service: &Service, pods: &ByLabel<PartialPod>) -> Vec<Arc<PartialPod>> {
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    pods.candidates(namespace, selector(service)).unwrap_or_default()
}

/// The Service's pods that have an address and are not terminal.
pub(crate) fn pods_of(service: &Service, pods: &[Arc<PartialPod>]) -> Vec<Arc<PartialPod>> {
    let behind = |pod: &&Arc<PartialPod>| {
        !status::is_terminal(pod) && !addresses(pod).is_empty() && selects(service, pod)
    };
    pods.iter().filter(behind).cloned().collect()
}

/// The pod's addresses, the main one first.
pub(crate) fn addresses(pod: &PartialPod) -> Vec<&str> {
    let Some(status) = &pod.status else { return Vec::new() };
    let all: Vec<&str> = status.pod_ips.iter().flatten().map(|address| address.ip.as_str()).collect();
    let all = if all.is_empty() { status.pod_ip.iter().map(String::as_str).collect() } else { all };
    all.into_iter().filter(|address| !address.is_empty()).collect()
}

pub(crate) fn family_of(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// The families in which a Service has endpoints, the main one first.
pub(crate) fn families(service: &Service) -> Vec<&str> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let named: Vec<&str> = spec.ip_families.iter().flatten().map(String::as_str).collect();
    match (named.is_empty(), spec.cluster_ip.as_deref()) {
        (false, _) => named,
        (true, Some(address)) if address.contains(':') => vec!["IPv6"],
        (true, _) => vec!["IPv4"],
    }
}

/// Whether the Service is headless.
pub(crate) fn is_headless(service: &Service) -> bool {
    let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref());
    matches!(address, None | Some("" | "None"))
}

/// `spec.publishNotReadyAddresses`.
pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true)
}

pub(crate) fn ports(service: &Service) -> &[ServicePort] {
    service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default()
}

pub(crate) fn protocol(protocol: Option<&String>) -> &str {
    protocol.map_or("TCP", String::as_str)
}

/// The pod's port that a Service's port leads to; `None` if it names a port that the pod does not have.
pub(crate) fn target_port(pod: &PartialPod, port: &ServicePort) -> Option<i32> {
    let name = match &port.target_port {
        None => return Some(port.port),
        // Zero is how the absence of a target is written.
        Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) => name,
    };
    let running = pod.containers().filter(|container| container.role != ContainerRole::Init);
    let offered = running.flat_map(|container| container.ports);
    let wanted = protocol(port.protocol.as_ref());
    let mut matching = offered.filter(|offered| {
        offered.name.as_deref() == Some(name) && protocol(offered.protocol.as_ref()) == wanted
    });
    matching.next().map(|offered| offered.container_port)
}

/// The pod's hostname, if its subdomain is this Service.
pub(crate) fn hostname(service: &Service, pod: &PartialPod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let below = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname.clone().filter(|hostname| below && !hostname.is_empty())
}

/// An endpoint's `targetRef`.
pub(crate) fn reference(pod: &PartialPod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// A node's zone label.
pub(crate) fn zone(node: &Node) -> Option<&str> {
    node.metadata.labels.as_ref()?.get(ZONE_LABEL).map(String::as_str)
}

/// Queues a Service when it changes, or when its pods change in a way that affects endpoints.
pub(crate) fn wake(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    wiring::enqueue_on_change(queue, &informers.services);
    let (keys, services) = (queue.clone(), informers.services.clone());
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if let (Some(old), Some(new)) = (change.old, change.new)
            && said_of(old) == said_of(new)
        {
            return;
        }
        let (old, new) = (change.old, change.new);
        let services =
            services.in_namespace(change.latest().metadata.namespace.as_deref().unwrap_or_default());
        for service in services {
            if [old, new].into_iter().flatten().any(|pod| selects(&service, pod)) {
                keys.add(ObjectKey::of(&*service));
            }
        }
    });
}

/// Queues the Services of a node's pods when the node is added, deleted or changes its zone.
pub(crate) fn wake_by_nodes(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    let (keys, services, pods) = (queue.clone(), informers.services.clone(), informers.pods.clone());
    let by_node = informers.pods_by_node.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let known = |node: Option<&Arc<Node>>| node.map(|node| zone(node).map(str::to_owned));
        // No Service is reconciled before pods and Services have synced.
        let early = !pods.has_synced() || !services.has_synced();
        if early || known(change.old) == known(change.new) {
            return;
        }
        let name = change.latest().metadata.name.as_deref().unwrap_or_default();
        for pod in by_node.get(name) {
            queue_services_of(&keys, &services, &pod);
        }
    });
}

fn queue_services_of(keys: &WorkQueue<ObjectKey>, services: &Informer<Service>, pod: &PartialPod) {
    for service in services.in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default()) {
        if selects(&service, pod) {
            keys.add(ObjectKey::of(&*service));
        }
    }
}

/// All of a pod that endpoints depend on.
fn said_of(pod: &PartialPod) -> impl PartialEq {
    let spec = pod.spec.as_ref();
    let owned = |text: Option<&String>| text.cloned();
    (
        (pod.metadata.uid.clone(), pod.metadata.labels.clone(), status::is_deleting(pod)),
        (status::is_ready(pod), status::is_terminal(pod)),
        addresses(pod).into_iter().map(str::to_owned).collect::<Vec<_>>(),
        (
            owned(spec.and_then(|spec| spec.node_name.as_ref())),
            owned(spec.and_then(|spec| spec.hostname.as_ref())),
            owned(spec.and_then(|spec| spec.subdomain.as_ref())),
        ),
    )
}
