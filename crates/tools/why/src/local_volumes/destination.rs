//! Chooses a node to which a volume could be moved or restored.

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use pod_rules::volume_usage::Usage;
use pod_rules::{local_path, status, taints, volume_status, volumes};

use super::{name, namespace};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, pvc_named, uses_pvc};
use crate::{node_state, scheduler_cache};

/// A healthy node other than `from` that could hold the volume, and run its pod if that is known.
pub fn choose<'a>(
    snapshot: &'a ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    from: &str,
    bytes: Option<u64>,
) -> Option<&'a str> {
    let mut candidates = Vec::from_iter(snapshot.nodes.iter().map(|node| &**node));
    candidates.retain(|node| node_name(node) != from && can_take(node, bytes.unwrap_or(0)));
    if candidates.is_empty() {
        return None;
    }

    let users = snapshot.pods.iter().filter(|pod| {
        pod.metadata.namespace.as_deref() == Some(namespace(claim)) && uses_pvc(pod, name(claim))
    });
    let Some(pod) = users.min_by_key(|pod| !status::is_active(*pod)) else {
        return candidates.into_iter().find(|node| !has_hard_taint(node)).map(node_name);
    };

    let (unbound, other_homes) = without_local_volumes(snapshot, pod, name(claim));
    let rejected = scheduler_cache::rejecting_nodes(snapshot, &unbound)?;
    candidates.retain(|node| !rejected.iter().any(|name| name == node_name(node)));

    // A pod's volumes must end up together.
    candidates
        .into_iter()
        .map(node_name)
        .min_by_key(|name| (!other_homes.iter().any(|home| home == name), *name))
}

fn node_name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// Nodes do not report their free space, so this only rules out one whose disk is too small.
fn can_take(node: &Node, bytes: u64) -> bool {
    let allocatable =
        node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("ephemeral-storage"));
    let capacity = allocatable.and_then(|amount| Quantity::parse(&amount.0).ok());
    let volumes = Usage::of(node).into_iter().flat_map(|usage| usage.volumes.into_values());
    let taken: i128 =
        volumes.filter(|volume| volume.disk.is_some()).map(|volume| i128::from(volume.total().bytes)).sum();

    local_path::directory(node).is_some()
        && node_state::is_healthy(node)
        && !node_state::is_cordoned(node)
        && capacity.is_none_or(|capacity| i128::from(capacity.units()) - taken > i128::from(bytes))
}

fn has_hard_taint(node: &Node) -> bool {
    let mut all = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    all.any(|taint| [taints::NO_SCHEDULE, taints::NO_EXECUTE].contains(&taint.effect.as_str()))
}

/// The pod as if its local-path volumes could be anywhere, and the nodes that have those volumes now.
fn without_local_volumes(snapshot: &ClusterSnapshot, pod: &Pod, moved: &str) -> (Pod, Vec<String>) {
    let mut homes = Vec::new();
    let mut movable = vec![moved.to_owned()];
    for used in volumes::pvcs_of(pod).into_iter().take(MAX_PARTS) {
        if let Some(status) = pvc_named(snapshot, &used.claim).and_then(volume_status::status) {
            homes.push(status.node);
            movable.push(used.claim);
        }
    }

    let mut unbound = Pod { status: None, ..pod.clone() };
    let spec = unbound.spec.get_or_insert_default();
    spec.node_name = None;
    spec.volumes.get_or_insert_default().retain(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
        let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
        !movable.contains(&named.unwrap_or_else(|| volumes::ephemeral_name(pod_name, &volume.name)))
    });
    (unbound, homes)
}
