//! The contents of a copy at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::meta;
use import::copy::Objects;
use serde_json::{Value, json};

use crate::finding::Subject;
use crate::objects::next_pod;
use crate::pods::{PodFacts, condition};

const CRON_JOBS: &str = "cronjobs.batch";

/// The resources whose controllers keep a number of pods, with their kinds.
pub const WORKLOADS: [(&str, &str); 6] = [
    ("daemonsets.apps", "DaemonSet"),
    ("deployments.apps", "Deployment"),
    ("jobs.batch", "Job"),
    ("replicasets.apps", "ReplicaSet"),
    ("replicationcontrollers", "ReplicationController"),
    ("statefulsets.apps", "StatefulSet"),
];

/// One pod of each workload.
pub type Samples = BTreeMap<Subject, Value>;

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

    /// The newest running pod of each workload, a ready one if possible, and the next pod of each CronJob.
    pub fn samples(&self) -> Samples {
        let mut best = BTreeMap::<&Subject, &PodFacts>::new();
        for pod in self.pods.values().filter(|pod| self.is_running(pod)) {
            let known = best.entry(&pod.workload).or_insert(pod);
            if (pod.is_ready, pod.created) > (known.is_ready, known.created) {
                *known = pod;
            }
        }

        let mut samples = Samples::new();
        for (workload, pod) in best {
            if let Some(object) = self.objects.get("pods", &workload.namespace, &pod.name) {
                samples.insert(workload.clone(), object);
            }
        }
        for cron_job in self.objects.list(CRON_JOBS).filter(|cron_job| cron_job["spec"]["suspend"] != true) {
            let Some(mut pod) = next_pod(&cron_job) else { continue };
            // NetworkPolicies apply only to a pod with an address.
            pod["status"] = json!({"phase": "Running", "podIP": "10.0.0.0"});
            samples.insert(Subject::of(&cron_job), pod);
        }
        samples
    }

    /// The object of a built-in workload or a CronJob, or null.
    pub fn workload(&self, workload: &Subject) -> Value {
        let mut resources = WORKLOADS.iter().chain(&[(CRON_JOBS, "CronJob")]);
        let Some((resource, _)) = resources.find(|(_, kind)| *kind == workload.kind) else {
            return Value::Null;
        };
        self.objects.get(resource, &workload.namespace, &workload.name).unwrap_or_default()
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
