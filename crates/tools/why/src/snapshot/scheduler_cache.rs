//! The scheduler's view of a snapshot, on which its own filters run.

use api_client::ObjectKey;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use scheduler::cache::SchedulerCache;
use scheduler::trial::{self, Listed};

use crate::snapshot::ClusterSnapshot;

/// The cache for a pod of this snapshot. It is built anew unless it was put back.
pub fn take(snapshot: &ClusterSnapshot) -> serde_json::Result<SchedulerCache> {
    let Some(mut cache) = snapshot.scheduler.lock().take() else { return build_cache(snapshot) };
    for claim in &snapshot.claims {
        cache.volumes_mut().set_claim(&ObjectKey::of(&**claim), Some(claim.clone()));
    }
    Ok(cache)
}

/// It must have the pods with which it was taken.
pub fn put_back(snapshot: &ClusterSnapshot, cache: SchedulerCache) {
    *snapshot.scheduler.lock() = Some(cache);
}

fn build_cache(snapshot: &ClusterSnapshot) -> serde_json::Result<SchedulerCache> {
    let ClusterSnapshot { nodes, namespaces, claims, volumes, classes, .. } = snapshot;
    let mut cache = Listed { nodes, namespaces, claims, volumes, classes }.to_cache();
    snapshot.dra.load(&mut cache.dra);

    for pod in snapshot.pods.iter().chain(&snapshot.others) {
        if !status::node_name(pod).is_empty() && !status::is_terminal(pod) {
            trial::add_pod(&mut cache, &PartialPod::try_from(&**pod)?);
        }
    }
    Ok(cache)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::pods::scheduling;
    use crate::snapshot::decode_as;

    #[test]
    fn the_waiting_pods_of_all_namespaces_are_tried_on_one_cache() {
        let pod = |namespace| {
            let spec = json!({"containers": [], "nodeSelector": {"disk": "none"}});
            Arc::new(
                decode_as(&json!({"metadata": {"name": "p", "namespace": namespace}, "spec": spec}))
                    .expect("a pod"),
            )
        };
        let node = decode_as(&json!({"metadata": {"name": "n"}})).expect("a node");
        let mut cluster = ClusterSnapshot {
            pods: vec![pod("a"), pod("b")],
            nodes: vec![Arc::new(node)],
            ..Default::default()
        };

        let snapshots = cluster.split_by_namespace();
        for snapshot in snapshots.values() {
            assert_eq!(scheduling::causes(snapshot, &snapshot.pods[0]).len(), 1);
        }
        assert_eq!(take(&snapshots["a"]).expect("a cache").cycle(), 2);
    }
}
