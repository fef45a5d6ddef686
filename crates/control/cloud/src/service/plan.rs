//! Computes a Service's desired load balancer and the next step. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Service};
use pod_rules::node_services;
use serde_json::{Value, json};

use crate::node::plan::{SHUTDOWN_TAINT, has_taint, is_uninitialized, label, node_ref};
use crate::provider::{Ingress, LoadBalancerPort, LoadBalancerSpec, NodeRef, ProviderError, ServiceId};

/// The finalizer that keeps a Service until its load balancer is deleted.
pub(super) const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// The label that excludes a node from load balancers.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Limits a load balancer's targets to the nodes with these labels, as `KEY=VALUE` or `KEY`, separated by commas.
const TARGET_LABELS: &str = "service.beta.kubernetes.io/aws-load-balancer-target-node-labels";
/// The prefixes of the annotations that clouds define for load balancers.
const ANNOTATION_PREFIXES: [&str; 3] =
    ["service.beta.kubernetes.io/", "networking.gke.io/", "cloud.google.com/"];

/// The next step for a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    /// Delete any load balancer that the Service has.
    Delete,
    /// Something has changed, or nothing is known.
    Ensure(LoadBalancerSpec),
    /// Only the nodes have changed.
    Update(LoadBalancerSpec),
}

/// Whether the Service wants a load balancer from the provider. As in upstream's `wantsLoadBalancer`, a class selects another
/// implementation.
pub(super) fn wants_load_balancer(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.is_none()
        && service.metadata.deletion_timestamp.is_none()
}

fn has_finalizer(service: &Service) -> bool {
    service.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Whether there may be something to do for it.
pub(super) fn needs_reconcile(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    // The class cannot be added or removed later: with one, the finalizer is its implementation's.
    spec.load_balancer_class.is_none() && (wants_load_balancer(service) || has_finalizer(service))
}

pub(super) fn service_id(service: &Service) -> ServiceId {
    ServiceId { key: ObjectKey::of(service), uid: service.metadata.uid.clone().unwrap_or_default() }
}

/// The addresses in its status.
pub(super) fn assigned_addresses(service: &Service) -> Option<(ServiceId, Vec<Ingress>)> {
    let ingress = ingress(service);
    if !needs_reconcile(service) || ingress.is_empty() {
        return None;
    }
    Some((service_id(service), ingress))
}

fn ingress(service: &Service) -> Vec<Ingress> {
    node_services::ingress(service)
        .iter()
        .map(|entry| Ingress {
            ip: entry.ip.as_deref().and_then(|address| address.parse::<IpAddr>().ok()),
            hostname: entry.hostname.clone().filter(|name| !name.is_empty()),
        })
        .collect()
}

/// The node as a target of load balancers, if it is one. As in upstream's `stableNodeSetPredicates`, readiness does not
/// matter: the load balancer has its own health checks, and a set of nodes that flaps would cut connections.
pub(super) fn as_target(node: &Arc<Node>) -> Option<NodeRef> {
    // Upstream's `nodeIncludedPredicate` excludes the node unless Go parses the value as false.
    let excluded = label(node, EXCLUDE_LABEL)
        .is_some_and(|value| !matches!(value, "false" | "False" | "FALSE" | "f" | "F" | "0"));
    let is_going_away = node.metadata.deletion_timestamp.is_some() || has_taint(node, SHUTDOWN_TAINT);
    // An uninitialized node has no provider ID yet.
    if excluded || is_going_away || is_uninitialized(node) {
        return None;
    }

    // The addresses are left out: targets are not found by them, and they change more often.
    Some(NodeRef { addresses: Vec::new(), ..node_ref(node) })
}

/// Whether a node has the labels that a Service requires of its targets.
pub(super) fn has_target_labels(service: &Service, node: &Node) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let Some(required) = annotations.and_then(|all| all.get(TARGET_LABELS)) else { return true };

    let entries = required.split(',').map(str::trim);
    entries.filter(|entry| !entry.is_empty()).all(|entry| {
        let (key, value) = entry.split_once('=').unwrap_or((entry, ""));
        label(node, key.trim()).is_some_and(|own| value.is_empty() || own == value.trim())
    })
}

/// The next step, given the last applied spec.
pub(super) fn plan(
    service: &Service,
    nodes: &[Arc<Node>],
    applied: Option<&LoadBalancerSpec>,
) -> Result<Step, ProviderError> {
    if !needs_reconcile(service) {
        return Ok(Step::Nothing);
    }
    if !wants_load_balancer(service) {
        return Ok(Step::Delete);
    }

    let targets = nodes.iter().filter(|node| has_target_labels(service, node)).filter_map(as_target);
    let spec = desired_spec(service, targets.collect())?;
    let Some(applied) = applied else { return Ok(Step::Ensure(spec)) };
    if ingress(service).is_empty() || !has_finalizer(service) {
        return Ok(Step::Ensure(spec));
    }

    if *applied == spec {
        return Ok(Step::Nothing);
    }
    let with_new_nodes = LoadBalancerSpec { nodes: spec.nodes.clone(), ..applied.clone() };
    Ok(if with_new_nodes == spec { Step::Update(spec) } else { Step::Ensure(spec) })
}

fn valid_port(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port != 0)
}

fn desired_spec(service: &Service, nodes: Vec<NodeRef>) -> Result<LoadBalancerSpec, ProviderError> {
    let spec = service.spec.clone().unwrap_or_default();

    let mut ports = Vec::new();
    for port in spec.ports.iter().flatten() {
        let Some(listen) = valid_port(port.port) else {
            return Err(ProviderError::Permanent(format!("invalid port {}", port.port)));
        };
        let node_port = port.node_port.and_then(valid_port).unwrap_or(0);
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        let name = port.name.clone().unwrap_or_default();
        ports.push(LoadBalancerPort { protocol, port: listen, node_port, name });
    }
    if ports.is_empty() {
        return Err(ProviderError::Permanent("no ports provided to load balancer".to_owned()));
    }

    let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
    let mut annotations = service.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| {
        name.contains("load-balancer") || ANNOTATION_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });

    Ok(LoadBalancerSpec {
        service: service_id(service),
        ports,
        nodes,
        health_check_port: if is_local { spec.health_check_node_port.and_then(valid_port) } else { None },
        requested_address: spec.load_balancer_ip.filter(|address| !address.is_empty()),
        source_ranges: pod_rules::source_ranges::of(service).into_iter().map(str::to_owned).collect(),
        client_affinity: spec.session_affinity.as_deref() == Some("ClientIP"),
        annotations,
    })
}

/// The merge patch for the status, if it is to change.
pub(super) fn status_change(service: &Service, wanted: &[Ingress]) -> Option<Value> {
    if ingress(service) == wanted {
        return None;
    }

    let to_json = |entry: &Ingress| match (&entry.ip, &entry.hostname) {
        (Some(address), _) => json!({"ip": address.to_string(), "ipMode": "VIP"}),
        (None, hostname) => json!({"hostname": hostname}),
    };
    let list = match wanted {
        [] => Value::Null,
        some => some.iter().map(to_json).collect(),
    };

    // The UID guards against a recreated Service.
    Some(json!({"metadata": {"uid": service.metadata.uid}, "status": {"loadBalancer": {"ingress": list}}}))
}

pub(super) fn with_finalizer(service: &Service) -> Option<Value> {
    if has_finalizer(service) {
        return None;
    }

    let mut all = service.metadata.finalizers.clone().unwrap_or_default();
    all.push(FINALIZER.to_owned());
    Some(finalizers_patch(service, &all))
}

pub(super) fn without_finalizer(service: &Service) -> Option<Value> {
    if !has_finalizer(service) {
        return None;
    }

    let mut all = service.metadata.finalizers.clone().unwrap_or_default();
    all.retain(|finalizer| finalizer != FINALIZER);
    Some(finalizers_patch(service, &all))
}

/// The patch replaces the list, so it is conditional on the resourceVersion to keep other finalizers.
fn finalizers_patch(service: &Service, all: &[String]) -> Value {
    let metadata = &service.metadata;
    json!({"metadata": {"uid": metadata.uid, "resourceVersion": metadata.resource_version, "finalizers": all}})
}
