//! The scheduler's view of a snapshot, on which its own filters run.

use pod_rules::partial::PartialPod;
use pod_rules::status;
use scheduler::cache::SchedulerCache;
use scheduler::trial::{self, Listed};

use crate::snapshot::ClusterSnapshot;

pub fn build_cache(snapshot: &ClusterSnapshot) -> serde_json::Result<SchedulerCache> {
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
