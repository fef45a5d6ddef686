//! Runs the filters for pods that do not exist yet, such as those that will follow their volumes to another node. Pure.
//!
//! No pod is preempted for them, and no node is scored.

use std::fmt;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Toleration};
use k8s_openapi::api::storage::v1::StorageClass;
use pod_rules::partial::{PartialPod, PartialPodStatus};
use pod_rules::{status, taints, volumes};

use crate::cache::SchedulerCache;
use crate::filter::first_reject;
use crate::inter_pod::InterPodState;
use crate::pod_info::{PendingPod, PodInfo};
use crate::profile::{NAME, Profile, Profiles};

/// Lists from the API, from which a cache is built.
pub struct Listed<'a> {
    /// All nodes.
    pub nodes: &'a [Arc<Node>],
    /// All namespaces.
    pub namespaces: &'a [Arc<Namespace>],
    /// At least the PVCs of the pods that are tried.
    pub claims: &'a [Arc<PersistentVolumeClaim>],
    /// All PVs.
    pub volumes: &'a [Arc<PersistentVolume>],
    /// All StorageClasses.
    pub classes: &'a [Arc<StorageClass>],
}

impl Listed<'_> {
    /// A cache without pods.
    pub fn to_cache(&self) -> SchedulerCache {
        let mut cache = SchedulerCache::default();
        for node in self.nodes {
            cache.set_node(node.metadata.name.as_deref().unwrap_or_default(), node.clone());
        }
        for namespace in self.namespaces {
            let labels = namespace.metadata.labels.clone().unwrap_or_default();
            let name = namespace.metadata.name.as_deref().unwrap_or_default();
            cache.pod_index_mut().set_namespace(name, Some(labels));
        }

        let volumes = cache.volumes_mut();
        for claim in self.claims {
            volumes.set_claim(&ObjectKey::of(&**claim), Some(claim.clone()));
        }
        for volume in self.volumes {
            volumes.set_volume(volume.metadata.name.as_deref().unwrap_or_default(), Some(volume.clone()));
        }
        for class in self.classes {
            volumes.set_class(class.metadata.name.as_deref().unwrap_or_default(), Some(class.clone()));
        }
        cache
    }
}

/// Counts a pod on its node, if it has one and has not ended.
pub fn add_pod(cache: &mut SchedulerCache, pod: &PartialPod) {
    if !status::node_name(pod).is_empty() && !status::is_terminal(pod) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        cache.set_pod(&ObjectKey::of(pod), uid, status::node_name(pod), PodInfo::of(pod), false);
    }
}

/// A pod that is to be tried. It must not be in the cache, and no other may have its name.
pub struct Newcomer {
    pending: PendingPod,
}

/// Why a pod cannot run on a node. It says no more about other namespaces than the pod's events would.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Misfit {
    /// Its `nodeName` is this other one.
    Pinned(String),
    /// The messages of the first filter that rejects the node.
    Rejected(String),
}

impl fmt::Display for Misfit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Misfit::Pinned(node) => write!(formatter, "its template has nodeName {node}"),
            Misfit::Rejected(reasons) => formatter.write_str(reasons),
        }
    }
}

impl Newcomer {
    /// The pod as if the PVCs that `are_anywhere` were on every node. A `nodeName` counts as its template's.
    pub fn new(mut pod: PartialPod, profiles: &Profiles, are_anywhere: &dyn Fn(&str) -> bool) -> Newcomer {
        pod.status = pod.status.take().map(|old| PartialPodStatus {
            resource_claim_statuses: old.resource_claim_statuses,
            ..Default::default()
        });
        let name = pod.metadata.name.clone().unwrap_or_default();
        let spec = pod.spec.get_or_insert_default();
        spec.volumes.get_or_insert_default().retain(|volume| match &volume.persistent_volume_claim {
            Some(source) => !are_anywhere(&source.claim_name),
            None => {
                volume.ephemeral.is_none() || !are_anywhere(&volumes::ephemeral_name(&name, &volume.name))
            }
        });

        // No scheduler sees such a pod, and the kubelet admits it whatever these say.
        if spec.node_name.as_ref().is_some_and(|node| !node.is_empty()) {
            spec.tolerations.get_or_insert_default().push(Toleration {
                operator: Some("Exists".to_owned()),
                effect: Some(taints::NO_SCHEDULE.to_owned()),
                ..Toleration::default()
            });
            spec.topology_spread_constraints = None;
            if let Some(affinity) = &mut spec.affinity {
                (affinity.pod_affinity, affinity.pod_anti_affinity) = (None, None);
            }
        }

        // Another scheduler most likely has the default filters too.
        let profile = profiles.get(spec.scheduler_name.as_deref().unwrap_or_default()).cloned();
        let profile = profile.unwrap_or_else(|| Arc::new(Profile::new(NAME)));
        Newcomer { pending: PendingPod::of(Arc::new(pod), profile) }
    }

    /// Counts the pod on the node, if it fits there.
    pub fn place(&self, cache: &mut SchedulerCache, node: &str) -> Result<(), Misfit> {
        let pending = &self.pending;
        let pinned = status::node_name(&*pending.pod);
        if !pinned.is_empty() && pinned != node {
            return Err(Misfit::Pinned(pinned.to_owned()));
        }
        let Some(slot) = cache.slot(node).filter(|slot| cache.node(*slot).is_some()) else {
            return Err(Misfit::Rejected("the node does not exist".to_owned()));
        };

        cache.begin_cycle(pending);
        if let Some(reject) = first_reject(cache, slot, pending, &InterPodState::of(cache, pending)) {
            return Err(Misfit::Rejected(reject.reasons(pending).join(", ")));
        }
        cache.set_pod(&ObjectKey::of(&*pending.pod), pending.uid(), node, pending.info.clone(), true);
        Ok(())
    }
}

/// Checks that the pods fit on the node all together, and leaves the cache as it was. The error has the index of one that does not.
pub fn fit_together(
    cache: &mut SchedulerCache,
    pods: &[&Newcomer],
    node: &str,
) -> Result<(), (usize, Misfit)> {
    let mut waiting = Vec::from_iter(0..pods.len());
    let outcome = loop {
        let count = waiting.len();
        let mut misfit = None;
        waiting.retain(|index| {
            let Err(reason) = pods[*index].place(cache, node) else { return false };
            misfit.get_or_insert((*index, reason));
            true
        });

        // A pod may have an affinity to one that comes after it.
        match misfit {
            None => break Ok(()),
            Some(misfit) if waiting.len() == count => break Err(misfit),
            Some(_) => {}
        }
    };

    for pod in pods {
        cache.remove_pod(&ObjectKey::of(&*pod.pending.pod));
    }
    outcome
}
