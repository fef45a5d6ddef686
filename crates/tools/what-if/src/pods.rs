//! The few facts about a pod that a forecast compares. A cluster has too many pods to decode them for each comparison.

use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use api_machinery::{clock, meta};
use import::copy::Objects;
use jiff::Timestamp;
use serde_json::Value;

use crate::finding::Subject;
use crate::objects::{is_custom_resource, pvc_names};

/// The labels that name the version of a workload's pod template.
pub const REVISION_LABELS: [&str; 2] = ["pod-template-hash", "controller-revision-hash"];

#[derive(Debug)]
pub struct PodFacts {
    pub uid: String,
    pub name: String,
    /// Its Deployment, or else its controller, or else itself.
    pub workload: Subject,
    pub revision: String,
    /// Whether its controller is not one of Kubernetes' own.
    pub has_operator: bool,
    /// Empty until it is scheduled.
    pub node: String,
    /// Neither finished nor terminating.
    pub is_active: bool,
    pub is_ready: bool,
    pub is_preempted: bool,
    pub has_empty_dir: bool,
    /// How long it took to become ready, if its status still shows that.
    pub start_time: Option<Duration>,
    /// Its longest limited toleration of a NoExecute taint, in seconds.
    pub toleration: u64,
    pub created: Option<Timestamp>,
    /// Its PVCs, until it has finished.
    pub mounted_pvcs: Vec<String>,
}

impl PodFacts {
    pub fn of(pod: &Value, objects: &Objects) -> PodFacts {
        let revision = REVISION_LABELS.iter().find_map(|label| meta::label(pod, label)).unwrap_or_default();
        let controller = meta::controller(pod);
        let workload = match controller {
            Some(owner) => workload_of(
                objects,
                Subject::new(owner.str_field("kind"), meta::namespace(pod), owner.str_field("name")),
            ),
            None => Subject::of(pod),
        };

        let is_finished = matches!(pod.str_at("/status/phase"), "Succeeded" | "Failed");
        let disruption = condition(pod, "DisruptionTarget");
        let tolerations = pod.array_at("/spec/tolerations").iter();
        let mounted_pvcs = if is_finished { Vec::new() } else { pvc_names(pod) };

        PodFacts {
            uid: meta::uid(pod).to_owned(),
            name: meta::name(pod).to_owned(),
            workload,
            revision: revision.to_owned(),
            has_operator: controller.is_some_and(is_custom_resource),
            node: pod.str_at("/spec/nodeName").to_owned(),
            is_active: !is_finished && !meta::is_deleting(pod),
            is_ready: condition(pod, "Ready")["status"] == "True",
            is_preempted: disruption["status"] == "True" && disruption["reason"] == "PreemptionByScheduler",
            has_empty_dir: pod.array_at("/spec/volumes").iter().any(|volume| volume["emptyDir"].is_object()),
            start_time: start_time(pod),
            toleration: tolerations.filter_map(|one| one["tolerationSeconds"].as_u64()).max().unwrap_or(0),
            created: meta::creation_timestamp(pod),
            mounted_pvcs: mounted_pvcs.into_iter().map(str::to_owned).collect(),
        }
    }

    /// Whether it exists for its node alone, as the pod of a DaemonSet and a static pod do.
    pub fn belongs_to_node(&self) -> bool {
        matches!(self.workload.kind.as_str(), "DaemonSet" | "Node")
    }
}

/// The Deployment of a ReplicaSet that has one; any other controller itself.
pub fn workload_of(objects: &Objects, controller: Subject) -> Subject {
    if controller.kind != "ReplicaSet" {
        return controller;
    }

    let replica_set =
        objects.get("replicasets.apps", &controller.namespace, &controller.name).unwrap_or_default();
    match meta::controller(&replica_set) {
        Some(owner) if owner["kind"] == "Deployment" => {
            Subject::new("Deployment", &controller.namespace, owner.str_field("name"))
        }
        _ => controller,
    }
}

/// [`workload_of`] for a new pod. Its ReplicaSet may be new too, but is named after its Deployment.
pub fn workload_of_new_pod(pod: &Value, namespace: &str) -> Subject {
    let Some(owner) = meta::controller(pod) else { return Subject::new("Pod", namespace, meta::name(pod)) };
    let name = owner.str_field("name");
    let hash = meta::label(pod, "pod-template-hash");
    match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => Subject::new("Deployment", namespace, deployment),
        None => Subject::new(meta::kind(owner), namespace, name),
    }
}

/// A condition of an object's status, or null.
pub fn condition<'a>(object: &'a Value, name: &str) -> &'a Value {
    object
        .array_at("/status/conditions")
        .iter()
        .find(|condition| condition["type"] == name)
        .unwrap_or(&Value::Null)
}

fn start_time(pod: &Value) -> Option<Duration> {
    let ready = condition(pod, "Ready");
    if ready["status"] != "True" {
        return None;
    }

    // After a restart, only the time since then is a start.
    let containers = pod.array_at("/status/containerStatuses").iter();
    let restarted = containers.filter(|container| container["restartCount"] != 0);
    let started = match restarted.map(|container| container.str_at("/state/running/startedAt")).max() {
        Some(restart) => clock::parse(restart),
        None => clock::parse(pod.str_at("/status/startTime")).or_else(|| meta::creation_timestamp(pod)),
    };
    clock::parse(ready.str_field("lastTransitionTime"))?.duration_since(started?).try_into().ok()
}
