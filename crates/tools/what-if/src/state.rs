//! The contents of a copy at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::meta;
use import::copy::Objects;

use crate::pods::{PodFacts, condition};

/// The resources whose controllers keep a number of pods, with their kinds.
pub const WORKLOADS: [(&str, &str); 6] = [
    ("daemonsets.apps", "DaemonSet"),
    ("deployments.apps", "Deployment"),
    ("jobs.batch", "Job"),
    ("replicasets.apps", "ReplicaSet"),
    ("replicationcontrollers", "ReplicationController"),
    ("statefulsets.apps", "StatefulSet"),
];

/// A clone shares the objects.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub objects: Objects,
    /// By the keys of the pods.
    pub pods: BTreeMap<Arc<str>, Arc<PodFacts>>,
    /// The nodes that run no kubelet. The API takes a while to show that.
    pub down_nodes: BTreeSet<String>,
}

impl State {
    pub fn new(objects: Objects) -> State {
        let mut state = State { objects, ..State::default() };
        for (key, pod) in state.objects.entries("pods") {
            state.pods.insert(key.clone(), Arc::new(PodFacts::of(&Objects::decode(pod), &state.objects)));
        }
        for node in state.objects.list("nodes").filter(|node| condition(node, "Ready")["status"] != "True") {
            state.down_nodes.insert(meta::name(&node).to_owned());
        }
        state
    }

    /// Whether the pod is active on a working node.
    pub fn is_running(&self, pod: &PodFacts) -> bool {
        pod.is_active && !pod.node.is_empty() && !self.down_nodes.contains(&pod.node)
    }

    /// This state's version of a pod of another state. A StatefulSet's new pod has the key of the old one.
    pub fn same_pod(&self, key: &str, pod: &PodFacts) -> Option<&PodFacts> {
        self.pods.get(key).map(Arc::as_ref).filter(|own| own.uid == pod.uid)
    }
}
