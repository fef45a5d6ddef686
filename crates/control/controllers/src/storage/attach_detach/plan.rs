//! Which pods need a volume attached, and when a volume that is still mounted may be detached. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use api_client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pod_rules::partial::PartialPod;
use pod_rules::{status, volumes};
use small_code::CollectBTree;

/// How long an unhealthy node gets to unmount a volume that no pod needs any more.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);
/// The taint by which an administrator confirms that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The PVCs that a pod needs on its node.
pub(super) fn needed_claims(pod: &PartialPod) -> BTreeSet<ObjectKey> {
    if status::node_name(pod).is_empty() || has_stopped(pod) {
        return BTreeSet::new();
    }

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::pvcs_of(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect_btree()
}

/// Whether a pod is terminal, or is being deleted with no container running. A finalizer or a dead node may keep such a pod
/// for long, while its replacement waits for the volume.
fn has_stopped(pod: &PartialPod) -> bool {
    if status::is_terminal(pod) {
        return true;
    }
    if !status::is_deleting(pod) {
        return false;
    }

    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    let mut states = lists.flatten().flatten().map(|container| container.state.as_ref());
    states.all(|state| state.is_some_and(|state| state.terminated.is_some() || state.waiting.is_some()))
}

/// Whether a pod needs this PVC. An ephemeral volume never gets a PVC of its name that belongs to someone else.
pub(super) fn needs_claim(pod: &PartialPod, claim: &PersistentVolumeClaim) -> bool {
    let key = ObjectKey::of(claim);
    let may_use =
        |used: &volumes::PvcUse| !used.ephemeral || volumes::check_ephemeral_owner(pod, claim).is_ok();
    needed_claims(pod).contains(&key)
        && volumes::pvcs_of(pod).iter().any(|used| used.claim == key.name && may_use(used))
}

/// Whether a PVC and a PV are bound to each other. A new PVC of the same name has no right to a released volume.
pub(super) fn are_bound(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    volumes::volume_name(claim) == volume.metadata.name.as_deref()
        && claim_ref.is_some_and(|claim_ref| claim_ref.uid == claim.metadata.uid)
}

/// How far a node's `status.volumesInUse` is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeHealth {
    Ready,
    NotReady,
    OutOfService,
}

impl NodeHealth {
    pub(super) fn of(node: &Node) -> Self {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());

        if taints.any(|taint| taint.key == OUT_OF_SERVICE) {
            Self::OutOfService
        } else if conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True") {
            Self::Ready
        } else {
            Self::NotReady
        }
    }

    /// When a volume is detached although it is in use; `None` if never. The timeout runs from when the volume was last needed,
    /// not from the node's failure: a node that is only cut off must have had the time to stop the pod.
    pub(super) fn force_detach_at(self, timeout_start: Option<Timestamp>) -> Option<Timestamp> {
        match self {
            Self::Ready => None,
            Self::NotReady => timeout_start.map(|start| start + FORCE_DETACH_TIMEOUT),
            Self::OutOfService => Some(Timestamp::UNIX_EPOCH),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn claim(metadata: Value) -> PersistentVolumeClaim {
        from_value(json!({"metadata": metadata, "spec": {"volumeName": "v"}})).expect("a PVC")
    }

    #[test]
    fn a_terminating_pod_needs_its_volumes_while_a_container_runs() {
        for (state, expected) in [
            (json!({"running": {}}), 1),
            (json!({}), 1),
            (json!({"waiting": {}}), 0),
            (json!({"terminated": {}}), 0),
        ] {
            let pod = json!({
                "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"nodeName": "n", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]},
                "status": {"phase": "Running", "containerStatuses": [{"name": "c", "state": state}]},
            });
            assert_eq!(needed_claims(&from_value(pod).expect("a pod")).len(), expected, "{state}");
        }
    }

    #[test]
    fn an_ephemeral_volume_needs_only_its_own_claim() {
        let spec = json!({"nodeName": "n", "volumes": [{"name": "v", "ephemeral": {}}]});
        let pod = from_value(json!({"metadata": {"name": "p", "uid": "1"}, "spec": spec})).expect("a pod");
        for (uid, expected) in [("1", true), ("2", false)] {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
            assert_eq!(
                needs_claim(&pod, &claim(json!({"name": "p-v", "ownerReferences": [owner]}))),
                expected
            );
        }
    }

    #[test]
    fn a_recreated_claim_is_not_bound_to_the_old_volume() {
        let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"name": "c", "uid": "1"}}});
        let volume = from_value(volume).expect("a PV");
        assert!(are_bound(&claim(json!({"name": "c", "uid": "1"})), &volume));
        assert!(!are_bound(&claim(json!({"name": "c", "uid": "2"})), &volume));
    }
}
