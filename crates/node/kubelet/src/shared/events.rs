//! Events about pods, containers and the node.

use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference, reference};
use api_client::problem::{Problem, ProblemReporter};
use api_client::rate_limit::Rate;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};

use crate::rules::pod::{ephemeral_containers, uid};

#[derive(Clone)]
pub(crate) struct EventRecorder {
    recorder: Recorder,
    node: ObjectReference,
}

impl EventRecorder {
    pub fn new(context: &Context, node_name: &str, rate: Option<Rate>) -> Self {
        let name = Some(node_name.to_owned());
        let node = node_reference(node_name);
        Self { recorder: Recorder::limited(context, "kubelet", name, rate), node }
    }

    /// For code that records its own events as the kubelet.
    pub fn recorder(&self) -> Recorder {
        self.recorder.clone()
    }

    pub fn node_event(&self, kind: EventType, reason: &str, note: impl Into<String>) {
        self.recorder.event(&self.node, kind, reason, note);
    }

    pub fn problem_reporter(&self, context: &Context, problem: Problem) -> ProblemReporter {
        ProblemReporter::new(
            context,
            self.recorder.clone(),
            self.node.name.as_deref().unwrap_or_default(),
            problem,
        )
    }

    pub fn pod_event(&self, pod: &Pod, kind: EventType, reason: &str, note: impl Into<String>) {
        self.recorder.event(&involved_object(pod), kind, reason, note);
    }

    pub fn object_event(&self, object: &ObjectReference, kind: EventType, reason: &str, note: &str) {
        self.recorder.event(object, kind, reason, note);
    }

    pub fn container_event(
        &self,
        pod: &Pod,
        container: &str,
        kind: EventType,
        reason: &str,
        note: impl Into<String>,
    ) {
        let init = pod.spec.as_ref().and_then(|spec| spec.init_containers.as_ref());
        let field = if init.into_iter().flatten().any(|found| found.name == container) {
            "spec.initContainers"
        } else if ephemeral_containers(pod).iter().any(|found| found.name == container) {
            "spec.ephemeralContainers"
        } else {
            "spec.containers"
        };

        let mut object = involved_object(pod);
        object.field_path = Some(format!("{field}{{{container}}}"));
        self.recorder.event(&object, kind, reason, note);
    }
}

/// The involved object. For a static pod it has the pod's own UID, which clients take from the mirror pod's annotation.
fn involved_object(pod: &Pod) -> ObjectReference {
    ObjectReference { uid: Some(uid(pod).to_owned()), ..reference(pod) }
}
