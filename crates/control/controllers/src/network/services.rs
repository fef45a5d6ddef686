//! The pods behind a Service and their addresses and ports, shared by the Endpoints and EndpointSlice controllers.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_client::informer::Change;
use api_client::workqueue::WorkQueue;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use pod_rules::view::{ContainerRole, PodView};
use small_code::{CollectBTree, StableSort};

use crate::Informers;
use crate::framework::indices::ByLabel;
pub(crate) use crate::framework::indices::service_selector as selector;
use crate::framework::{controller_ref, wiring};

/// The label on the endpoints of a headless Service.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The annotation of Endpoints that are a leader election's lock, and belong to no Service.
pub(crate) const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

fn selects(service: &Service, pod: &PartialPod) -> bool {
    let Some(selector) = selector(service) else { return false };
    let Some(labels) = &pod.metadata.labels else { return false };
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// A superset of the Service's pods.
pub(crate) fn candidate_pods(service: &Service, pods: &ByLabel<PartialPod>) -> Vec<Arc<PartialPod>> {
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    pods.candidates(namespace, selector(service)).unwrap_or_default()
}

/// The Service's pods that have an address and are not terminal.
pub(crate) fn pods_of(service: &Service, pods: &[Arc<PartialPod>]) -> Vec<Arc<PartialPod>> {
    let is_endpoint = |pod: &&Arc<PartialPod>| {
        !status::is_terminal(pod) && !pod_addresses(pod).is_empty() && selects(service, pod)
    };
    pods.iter().filter(is_endpoint).cloned().collect()
}

/// Whether the Service's endpoints must be written at once: an address that is `published` as ready no longer is, or no
/// further change is to be expected, because all pods are ready and of one controller. `published` is `None` before
/// the first write.
pub(crate) fn is_urgent(
    service: &Service,
    candidates: &[Arc<PartialPod>],
    published: Option<Vec<&str>>,
) -> bool {
    let pods = || candidates.iter().filter(|pod| !status::is_terminal(pod) && selects(service, pod));
    let is_ready = |pod: &PartialPod| status::is_ready(pod) && !status::is_deleting(pod);
    let Some(first) = pods().next() else { return published.is_some() };

    let owner = controller_ref::controller_of(&first.metadata);
    if pods().all(|pod| is_ready(pod) && controller_ref::controller_of(&pod.metadata) == owner) {
        return true;
    }

    let ready = pods().filter(|pod| publishes_not_ready(service) || is_ready(pod));
    let ready: BTreeSet<&str> = ready.flat_map(|pod| pod_addresses(pod)).collect_btree();
    published.into_iter().flatten().any(|address| !ready.contains(address))
}

/// The pod's addresses, the main one first.
pub(crate) fn pod_addresses(pod: &PartialPod) -> Vec<&str> {
    let Some(status) = &pod.status else { return Vec::new() };

    let mut addresses: Vec<&str> =
        status.pod_ips.iter().flatten().map(|address| address.ip.as_str()).collect();
    if addresses.is_empty()
        && let Some(address) = &status.pod_ip
    {
        addresses.push(address);
    }
    addresses.retain(|address| !address.is_empty());
    addresses
}

pub(crate) fn family_of(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// The families in which a Service has endpoints, the main one first.
pub(crate) fn families(service: &Service) -> Vec<&str> {
    let Some(spec) = &service.spec else { return Vec::new() };
    match &spec.ip_families {
        Some(named) if !named.is_empty() => named.iter().map(String::as_str).collect(),
        _ => vec![family_of(spec.cluster_ip.as_deref().unwrap_or_default())],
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

/// A port with its number on the pod. Ports are sorted by these fields, in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResolvedPort {
    pub name: String,
    pub protocol: String,
    pub number: i32,
    pub app_protocol: Option<String>,
}

/// The Service's ports that the pod has, sorted.
pub(crate) fn resolved_ports(service: &Service, pod: &PartialPod) -> Vec<ResolvedPort> {
    let mut resolved = Vec::new();
    for port in ports(service) {
        let Some(number) = target_port(pod, port) else { continue };
        let name = port.name.clone().unwrap_or_default();
        let protocol = protocol(port.protocol.as_ref()).to_owned();
        resolved.push(ResolvedPort { name, protocol, number, app_protocol: port.app_protocol.clone() });
    }

    resolved.stable_sort();
    resolved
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
    if spec.subdomain.is_none() || spec.subdomain != service.metadata.name {
        return None;
    }
    spec.hostname.clone().filter(|hostname| !hostname.is_empty())
}

/// An endpoint's `targetRef`.
pub(crate) fn target_ref(pod: &PartialPod) -> ObjectReference {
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
    node.metadata.labels.as_ref()?.get(ZONE_LABEL).map(String::as_str).filter(|zone| !zone.is_empty())
}

/// Queues a Service when it changes, or when its pods change in a way that affects endpoints.
pub(crate) fn register_handlers(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    wiring::enqueue_on_change(queue, &informers.services);

    let keys = queue.clone();
    let services = informers.services_by_selector.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        // A pod without an address is in no endpoints.
        let mut old = change.old.filter(|pod| !pod_addresses(pod).is_empty());
        let new = change.new.filter(|pod| !pod_addresses(pod).is_empty());
        if let (Some(before), Some(after)) = (old, new) {
            if endpoint_fields(before) == endpoint_fields(after) {
                return;
            }
            // The same Services select both states.
            if before.metadata.labels == after.metadata.labels {
                old = None;
            }
        }

        for pod in [old, new].into_iter().flatten() {
            services.each_selecting(&pod.metadata, |service| keys.add(service));
        }
    });
}

/// Queues the Services of a node's pods when the node is added, deleted or changes its zone.
pub(crate) fn enqueue_by_node(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    let keys = queue.clone();
    let services = informers.services.clone();
    let pods = informers.pods.clone();
    let by_node = informers.pods_by_node.clone();
    let by_selector = informers.services_by_selector.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        // No Service is reconciled before pods and Services have synced.
        if !pods.has_synced() || !services.has_synced() {
            return;
        }
        if let (Some(old), Some(new)) = (change.old, change.new)
            && zone(old) == zone(new)
        {
            return;
        }

        let name = change.latest().metadata.name.as_deref().unwrap_or_default();
        for pod in by_node.get(name) {
            by_selector.each_selecting(&pod.metadata, |service| keys.add(service));
        }
    });
}

/// All of a pod that endpoints depend on.
fn endpoint_fields(pod: &PartialPod) -> impl PartialEq {
    (
        (&pod.metadata.uid, &pod.metadata.labels, status::is_deleting(pod)),
        (status::is_ready(pod), status::is_terminal(pod)),
        pod_addresses(pod),
        pod.spec.as_ref().map(|spec| (&spec.node_name, &spec.hostname, &spec.subdomain)),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A pod whose address is its name, and whose controller is the name's first letter.
    fn pod(name: &str, ready: bool) -> Arc<PartialPod> {
        let owner =
            json!({"apiVersion": "v1", "kind": "K", "name": "o", "uid": &name[..1], "controller": true});
        let conditions = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
        let pod = json!({
            "metadata": {"labels": {"app": "web"}, "ownerReferences": [owner]},
            "status": {"podIP": name, "conditions": conditions},
        });
        Arc::new(from_value(pod).expect("a pod"))
    }

    #[test]
    fn withdrawals_and_final_states_are_urgent() {
        let service: Service = from_value(json!({"spec": {"selector": {"app": "web"}}})).expect("a Service");
        for (what, pods, published, urgent) in [
            ("a new Service without pods", vec![], None, false),
            ("the last pod is gone", vec![], Some(vec!["a1"]), true),
            ("pods are starting", vec![pod("a1", true), pod("a2", false)], Some(vec![]), false),
            ("all are ready", vec![pod("a1", true), pod("a2", true)], None, true),
            ("one failed", vec![pod("a1", true), pod("a2", false)], Some(vec!["a1", "a2"]), true),
            ("a rollout adds one", vec![pod("a1", true), pod("b1", true)], Some(vec!["a1"]), false),
            ("a rollout removes one", vec![pod("a1", true), pod("b1", true)], Some(vec!["a1", "a2"]), true),
        ] {
            assert_eq!(is_urgent(&service, &pods, published), urgent, "{what}");
        }
    }
}
