//! Computes the routes to create and delete. Pure.

use std::sync::Arc;

use ipnet::Ipv4Net;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use crate::node::plan::provider_id;
use crate::provider::Route;

/// The route changes to make.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Routes that belong to no node.
    pub(super) delete: Vec<Route>,
    /// The nodes that need routes, each with its missing ones.
    pub(super) nodes: Vec<(Arc<Node>, Vec<Route>)>,
}

/// The routes that a node should have. Only IPv4 pod CIDRs get one.
pub(super) fn routes_of(node: &Node) -> Vec<Route> {
    let (Some(spec), Some(machine)) = (&node.spec, provider_id(node)) else { return Vec::new() };
    let cidrs = match spec.pod_cidrs.as_deref() {
        None | Some([]) => spec.pod_cidr.as_slice(),
        Some(cidrs) => cidrs,
    };

    let ipv4_cidrs = cidrs.iter().filter(|cidr| cidr.parse::<Ipv4Net>().is_ok());
    ipv4_cidrs
        .map(|cidr| Route { provider_id: machine.to_owned(), cidr: cidr.clone(), blackhole: false })
        .collect()
}

/// Whether two provider IDs name one instance. AWS's routes have no zone, and Azure's IDs vary in case.
fn same_machine(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
        || (one.starts_with("aws://") && one.rsplit('/').next() == other.rsplit('/').next())
}

fn serves(existing: &Route, wanted: &Route) -> bool {
    existing.cidr == wanted.cidr
        && !existing.blackhole
        && same_machine(&existing.provider_id, &wanted.provider_id)
}

/// The instances that have been this cluster's nodes. Where routes have no owner, only the routes to these are its own.
#[derive(Debug, Default)]
pub(super) struct KnownMachines(Vec<String>);

impl KnownMachines {
    /// Adds the nodes' instances, and forgets those that have neither a node nor a route any more.
    pub(super) fn update(&mut self, nodes: &[Arc<Node>], existing: &[Route]) {
        let current = Vec::from_iter(nodes.iter().filter_map(|node| provider_id(node)));
        self.0.retain(|known| {
            !current.contains(&known.as_str())
                && existing.iter().any(|route| same_machine(&route.provider_id, known))
        });
        self.0.extend(current.into_iter().map(str::to_owned));
    }

    /// The routes that may be another cluster's.
    pub(super) fn find_foreign(&self, existing: &[Route]) -> Vec<Route> {
        let is_known = |route: &Route| self.0.iter().any(|known| same_machine(&route.provider_id, known));
        existing.iter().filter(|route| !route.blackhole && !is_known(route)).cloned().collect()
    }
}

/// Compares the nodes' pod CIDRs with the cloud's routes.
pub(super) fn plan(nodes: &[Arc<Node>], existing: &[Route], range: Option<Ipv4Net>) -> Plan {
    let mut plan = Plan::default();
    let mut taken: Vec<String> = Vec::new();
    for node in nodes.iter().filter(|node| node.metadata.deletion_timestamp.is_none()) {
        let wanted = routes_of(node);
        if wanted.is_empty() {
            continue;
        }

        taken.extend(wanted.iter().map(|route| route.cidr.clone()));
        let missing =
            wanted.into_iter().filter(|wanted| !existing.iter().any(|existing| serves(existing, wanted)));
        plan.nodes.push((node.clone(), missing.collect()));
    }

    // Routes outside the cluster's range belong to someone else, as in upstream's `isResponsibleForRoute`.
    let Some(range) = range else { return plan };
    for route in existing {
        let is_in_range = route.cidr.parse::<Ipv4Net>().is_ok_and(|cidr| range.contains(&cidr));
        if is_in_range && !taken.contains(&route.cidr) {
            plan.delete.push(route.clone());
        }
    }
    plan
}

/// Whether the node's condition reports that its pods are reachable; `None` without the condition.
pub(super) fn is_available(node: &Node) -> Option<bool> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let condition = conditions.iter().find(|condition| condition.type_ == "NetworkUnavailable")?;
    Some(condition.status == "False")
}

/// The strategic merge patch for the condition, if it is to change. The reasons are those of upstream's
/// `updateNetworkingCondition`.
pub(super) fn condition_patch(node: &Node, available: bool, now: Timestamp) -> Option<Value> {
    if is_available(node) == Some(available) {
        return None;
    }

    let (status, reason, message) = if available {
        ("False", "RouteCreated", "RouteController created a route")
    } else {
        ("True", "NoRouteCreated", "RouteController failed to create a route")
    };
    let now = api_machinery::clock::rfc3339(now);
    Some(json!({"status": {"conditions": [{
        "type": "NetworkUnavailable", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": now, "lastHeartbeatTime": now,
    }]}}))
}
