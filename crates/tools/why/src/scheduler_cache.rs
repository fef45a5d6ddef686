//! The scheduler's view of a snapshot, on which its own filters run.

use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use scheduler::cache::SchedulerCache;
use scheduler::decide;
use scheduler::pod_info::{PendingPod, PodInfo};
use scheduler::profile::{NAME, Profile};

use crate::snapshot::ClusterSnapshot;

pub fn build_cache(snapshot: &ClusterSnapshot) -> serde_json::Result<SchedulerCache> {
    let mut cache = SchedulerCache::default();
    for node in &snapshot.nodes {
        cache.set_node(node.metadata.name.as_deref().unwrap_or_default(), node.clone());
    }
    for namespace in &snapshot.namespaces {
        let labels = namespace.metadata.labels.clone().unwrap_or_default();
        cache
            .pod_index_mut()
            .set_namespace(namespace.metadata.name.as_deref().unwrap_or_default(), Some(labels));
    }
    snapshot.dra.load(&mut cache.dra);

    let volumes = cache.volumes_mut();
    for claim in &snapshot.claims {
        volumes.set_claim(&ObjectKey::of(&**claim), Some(claim.clone()));
    }
    for volume in &snapshot.volumes {
        volumes.set_volume(volume.metadata.name.as_deref().unwrap_or_default(), Some(volume.clone()));
    }
    for class in &snapshot.classes {
        volumes.set_class(class.metadata.name.as_deref().unwrap_or_default(), Some(class.clone()));
    }

    for pod in snapshot.pods.iter().chain(&snapshot.others) {
        if !status::node_name(pod).is_empty() && !status::is_terminal(pod) {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            let info = PodInfo::of(&PartialPod::try_from(&**pod)?);
            cache.set_pod(&ObjectKey::of(&**pod), uid, status::node_name(pod), info, false);
        }
    }
    Ok(cache)
}

/// The nodes on which a pod does not fit; `None` if the filters cannot be evaluated.
pub fn rejecting_nodes(snapshot: &ClusterSnapshot, pod: &Pod) -> Option<Vec<String>> {
    let mut cache = build_cache(snapshot).ok()?;
    let pending = PendingPod::of(Arc::new(pod.try_into().ok()?), Arc::new(Profile::new(NAME)));
    cache.begin_cycle(&pending);
    let refused = decide::rejected_nodes(&cache, &pending);
    Some(refused.iter().map(|(slot, _)| cache.node_name(*slot).to_owned()).collect())
}
