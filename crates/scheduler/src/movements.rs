//! What has changed around pods with required inter-pod constraints since they were last considered for a retry. Each
//! retry filters every node, so they are retried only for pods that their constraints concern.

use std::sync::Arc;

use crate::constraints::{PodConstraints, PodIdentity};
use crate::pod_info::{PendingPod, PodInfo};
use crate::topology_index::PodTopologyIndex;

/// Beyond this many kinds of pods, every change counts as relevant.
const MAX_MOVED: usize = 256;

/// The scheduled pods that were added, removed or changed.
#[derive(Debug, Default)]
pub(crate) struct Movements {
    pods: Vec<(Arc<PodIdentity>, Option<Arc<PodConstraints>>)>,
    everything: bool,
}

impl Movements {
    /// Notes the state of a pod before or after a change.
    pub(crate) fn pod(&mut self, usage: Option<&PodInfo>) {
        let Some(usage) = usage else { return };
        let moved = (usage.identity.clone(), usage.constraints.clone());
        if self.pods.len() >= MAX_MOVED {
            self.everything = true;
        } else if self.pods.last() != Some(&moved) {
            self.pods.push(moved);
        }
    }

    /// Notes a change that may concern any pod, such as one of a node or a namespace.
    pub(crate) fn everything(&mut self) {
        self.everything = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.everything && self.pods.is_empty()
    }

    /// Whether the changes may have changed the result of the inter-pod filters for a pod.
    pub(crate) fn concern(&self, pending: &PendingPod, index: &PodTopologyIndex) -> bool {
        let own = &*pending.usage.identity;
        let concerns = |pod: &PodIdentity, theirs: Option<&PodConstraints>| {
            let mine = pending.usage.constraints.iter();
            let mut mine = mine.flat_map(|all| all.affinity_terms.iter().chain(&all.anti_affinity));
            let mut theirs = theirs.into_iter().flat_map(|all| &all.anti_affinity);
            mine.any(|term| term.matches_pod(pod, index.namespace(&pod.namespace)))
                || theirs.any(|term| term.matches_pod(own, index.namespace(&own.namespace)))
                || (pod.namespace == own.namespace
                    && pending.spreads().0.iter().any(|spread| spread.counts(pod, own)))
        };
        self.everything || self.pods.iter().any(|(pod, theirs)| concerns(pod, theirs.as_deref()))
    }
}
