//! Which Services `servicelb` manages, and the patches that write or remove its part of their status. Pure.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, PortStatus, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use pod_rules::node_services::{
    SERVICE_LB_CONDITION, has_service_lb_condition, ingress, is_on_node_addresses,
};
use serde_json::{Value, json};

use super::plan::{Assignment, PENDING, Problem};

/// The finalizer of Services that a cloud controller manager handles, including the one for `--load-balancer-pool`.
const CLOUD_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// Whether the Service has the type LoadBalancer.
pub(super) fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn class(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

fn has_cloud_finalizer(service: &Service) -> bool {
    service.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == CLOUD_FINALIZER)
}

/// Whether the Service needs a load balancer and no other implementation has taken it.
pub(super) fn is_managed(service: &Service) -> bool {
    is_load_balancer(service)
        && class(service).is_none()
        && service.metadata.deletion_timestamp.is_none()
        && !has_cloud_finalizer(service)
        && (ingress(service).is_empty() || is_on_node_addresses(service))
}

/// Why a Service that `servicelb` does not manage is pending, if it is.
pub(super) fn unmanaged_problem(service: &Service, why_off: Option<&str>) -> Option<Problem> {
    if !is_load_balancer(service)
        || !ingress(service).is_empty()
        || service.metadata.deletion_timestamp.is_some()
    {
        return None;
    }

    let cause = match (class(service), why_off) {
        (Some(class), _) => format!("it is left to the implementation of loadBalancerClass {class:?}"),
        (None, Some(why)) if !has_cloud_finalizer(service) => why.to_owned(),
        _ => format!("it is left to a cloud controller because it has the finalizer {CLOUD_FINALIZER}"),
    };
    Some(Problem { reason: PENDING, message: format!("the Service has no address yet: {cause}") })
}

/// An entry for each address, which lists all granted ports.
fn ingress_entries(assignment: &Assignment) -> Vec<LoadBalancerIngress> {
    let mut entries = Vec::new();
    for address in &assignment.addresses {
        let ports = assignment.ports.iter().map(|(protocol, port)| PortStatus {
            protocol: protocol.clone(),
            port: *port,
            error: None,
        });
        entries.push(LoadBalancerIngress {
            ip: Some(address.to_string()),
            ip_mode: Some("VIP".to_owned()),
            ports: Some(ports.collect()),
            hostname: None,
        });
    }
    entries
}

/// The merge patch that gives the Service this assignment; `None` if it has it.
pub(super) fn assign(service: &Service, assignment: &Assignment, now: Timestamp) -> Option<Value> {
    let entries = ingress_entries(assignment);
    let (status, reason, message) = match &assignment.problem {
        Some(problem) => ("False", problem.reason, problem.message.as_str()),
        None => ("True", "Assigned", "all ports are served on the nodes' addresses"),
    };

    let (own, mut conditions) = split_conditions(service);
    let unchanged = own.filter(|own| own.status == status);
    if ingress(service) == entries
        && unchanged.as_ref().is_some_and(|own| own.reason == reason && own.message == message)
    {
        return None;
    }

    conditions.push(Condition {
        type_: SERVICE_LB_CONDITION.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: unchanged.map_or(Time(now), |own| own.last_transition_time),
        observed_generation: None,
    });
    Some(status_patch(service, &entries, &conditions))
}

/// The merge patch that removes what [`assign`] wrote, and keeps another implementation's addresses.
pub(super) fn release(service: &Service) -> Option<Value> {
    if !has_service_lb_condition(service) {
        return None;
    }

    let entries = if is_on_node_addresses(service) { &[] } else { ingress(service) };
    let (_, other_conditions) = split_conditions(service);
    Some(status_patch(service, entries, &other_conditions))
}

/// Our condition and the others.
fn split_conditions(service: &Service) -> (Option<Condition>, Vec<Condition>) {
    let all = service.status.iter().flat_map(|status| status.conditions.iter().flatten()).cloned();
    let (mut own, others): (Vec<_>, Vec<_>) =
        all.partition(|condition| condition.type_ == SERVICE_LB_CONDITION);
    (own.pop(), others)
}

/// The patch replaces both lists, so it is conditional on the resourceVersion.
fn status_patch(service: &Service, entries: &[LoadBalancerIngress], conditions: &[Condition]) -> Value {
    json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {
            "loadBalancer": {"ingress": (!entries.is_empty()).then_some(entries)},
            "conditions": (!conditions.is_empty()).then_some(conditions),
        },
    })
}
