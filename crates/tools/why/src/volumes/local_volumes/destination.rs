//! Chooses a node to which a volume could be moved or restored.

use api_client::ObjectKey;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use pod_rules::partial::PartialPod;
use pod_rules::volume_usage::Usage;
use pod_rules::{local_path, status, taints, volume_status, volumes};
use scheduler::profile::Profiles;
use scheduler::trial::{self, Newcomer};
use small_code::StableSort as _;

use super::{name, namespace};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, owned_by, pvc_named, uses_pvc};
use crate::snapshot::{node_state, scheduler_cache};

/// A healthy node other than `from` that could hold the volume, and run its pods if those are known.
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

    let mut users = Vec::from_iter(snapshot.pods.iter().map(|pod| &**pod));
    users.retain(|pod| {
        pod.metadata.namespace.as_deref() == Some(namespace(claim)) && uses_pvc(pod, name(claim))
    });
    let Some(first) = users
        .iter()
        .copied()
        .min_by_key(|pod| (!status::is_active(*pod), status::node_name(*pod).is_empty()))
    else {
        return candidates.into_iter().find(|node| !has_hard_taint(node)).map(node_name);
    };

    let leaving: Vec<PartialPod> =
        users.iter().map(|pod| PartialPod::try_from(*pod).ok()).collect::<Option<_>>()?;
    // Further replicas that wait may never have fitted.
    users.retain(|pod| {
        std::ptr::eq(*pod, first) || (status::is_active(*pod) && !status::node_name(*pod).is_empty())
    });
    users.truncate(MAX_PARTS);

    // A pod's local-path volumes must end up together, wherever they are now.
    let home_of = |claim: &str| Some(volume_status::status(pvc_named(snapshot, claim)?)?.node);
    let homes = Vec::from_iter(
        volumes::pvcs_of(first).iter().take(MAX_PARTS).filter_map(|used| home_of(&used.claim)),
    );
    let is_movable = |other: &str| other == name(claim) || home_of(other).is_some();

    let mut successors = Vec::new();
    for pod in users {
        successors.push(Newcomer::new(successor(snapshot, pod)?, &Profiles::default(), &is_movable));
    }
    let successors = Vec::from_iter(&successors);

    let mut names = Vec::from_iter(candidates.into_iter().map(node_name));
    names.stable_sort_by_key(|name| (!homes.iter().any(|home| home == name), *name));

    let mut cache = scheduler_cache::take(snapshot).ok()?;
    for pod in &leaving {
        cache.remove_pod(&ObjectKey::of(pod));
    }
    let chosen = names.into_iter().find(|name| trial::fit_together(&mut cache, &successors, name).is_ok());
    for pod in &leaving {
        trial::add_pod(&mut cache, pod);
    }
    scheduler_cache::put_back(snapshot, cache);
    chosen
}

/// The pod once more, with a node only if its owner's template names one.
fn successor(snapshot: &ClusterSnapshot, pod: &Pod) -> Option<PartialPod> {
    let is_owner = |uid: Option<&str>| uid.is_some_and(|uid| owned_by(&pod.metadata, uid));
    let replica_set = snapshot.replica_sets.iter().find(|set| is_owner(set.metadata.uid.as_deref()));
    let workload = snapshot.workloads.iter().find(|workload| is_owner(workload["metadata"]["uid"].as_str()));
    let pinned = replica_set
        .and_then(|set| set.spec.template.as_ref()?.spec.as_ref()?.node_name.as_deref())
        .or_else(|| workload?.pointer("/spec/template/spec/nodeName")?.as_str());

    let mut successor = PartialPod::try_from(pod).ok()?;
    successor.spec.get_or_insert_default().node_name = pinned.map(str::to_owned);
    Some(successor)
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
