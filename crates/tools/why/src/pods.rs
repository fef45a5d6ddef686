//! Explains pods, from scheduling gates to failing probes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pod_rules::status;

use crate::explanation::{Cause, Diagnosis};
use crate::snapshot::{ClusterSnapshot, event_text};
use crate::{containers, nodes, pod_volumes, scheduling};

/// A pod's label in the causes of other objects.
pub fn pod_label(pod: &Pod) -> String {
    format!("Pod {}", pod.metadata.name.as_deref().unwrap_or_default())
}

pub fn diagnose(snapshot: &ClusterSnapshot, pod: &Pod) -> Diagnosis {
    let phase = status::phase(pod);
    let causes = match phase {
        "Succeeded" => Vec::new(),
        "Failed" => failure_causes(pod),
        _ if status::node_name(pod).is_empty() => scheduling::causes(snapshot, pod),
        _ => scheduled_pod_causes(snapshot, pod),
    };
    let state = match phase {
        "Succeeded" => "has completed",
        "Failed" => "has failed",
        _ if status::is_ready(pod) => "is running and ready",
        "Running" => "is running but not ready",
        _ if status::node_name(pod).is_empty() => "is not scheduled",
        _ => "is starting",
    };
    (state.to_owned(), causes)
}

fn failure_causes(pod: &Pod) -> Vec<Cause> {
    let status = pod.status.as_ref();
    let text = |field: Option<&String>| field.cloned().unwrap_or_default();
    let reason = text(status.and_then(|status| status.reason.as_ref()));
    let message = text(status.and_then(|status| status.message.as_ref()));
    if !reason.is_empty() {
        let cause = Cause::new(format!("{reason}: {message}"));
        return vec![match reason.as_str() {
            "Evicted" => {
                cause.fix("Its node was under resource pressure. Set requests that match its usage.")
            }
            "DeadlineExceeded" => cause.fix("Raise activeDeadlineSeconds, or find out what takes so long."),
            _ => cause,
        }];
    }
    container_causes(&ClusterSnapshot::default(), pod)
}

fn scheduled_pod_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let node_name = status::node_name(pod);
    if status::is_ready(pod) {
        return Vec::new();
    }
    // A node under pressure still runs its pods, so only a node that is not ready is a cause.
    let node = snapshot.nodes.iter().find(|node| node.metadata.name.as_deref() == Some(node_name));
    if let Some(node) = node.filter(|node| nodes::readiness(node) != "True") {
        return vec![Cause::new(format!("its node {node_name} is not ready")).because(nodes::problems(node))];
    }
    if node.is_none()
        && snapshot.has_listed("nodes")
        && status::condition(pod, "Ready").is_none()
        && !has_containers(pod)
    {
        let missing = Cause::new(format!("its node {node_name} does not exist"));
        return vec![missing.fix("Correct spec.nodeName, or leave it to the scheduler (kubectl get nodes).")];
    }
    let mut causes =
        if status::phase(pod) == "Pending" { pod_volumes::blocking_pvcs(snapshot, pod) } else { Vec::new() };
    causes.extend(container_causes(snapshot, pod));
    let gates = pod.spec.iter().flat_map(|spec| spec.readiness_gates.iter().flatten());
    for gate in gates {
        if status::condition(pod, &gate.condition_type).is_none_or(|condition| condition.status != "True") {
            causes.push(
                Cause::new(format!("its readiness gate {} is not True", gate.condition_type))
                    .fix("Check the controller that sets this condition."),
            );
        }
    }
    if causes.is_empty() {
        causes.extend(running_init_container(pod));
    }
    if causes.is_empty() {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        causes.extend(snapshot.latest_warning(uid, |_| true).map(|event| Cause::new(event_text(event))));
    }
    if causes.is_empty() {
        causes.push(Cause::new("it is starting, with no errors so far"));
    }
    causes
}

/// Whether a kubelet has reported its containers.
fn has_containers(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.container_statuses.is_some())
}

/// The init container that a pending pod waits for: the last one that has been started.
fn running_init_container(pod: &Pod) -> Option<Cause> {
    let statuses = pod.status.as_ref()?.init_container_statuses.as_ref()?;
    let mut running = statuses
        .iter()
        .filter(|reported| reported.state.as_ref().is_some_and(|state| state.running.is_some()));
    let container =
        &running.next_back().filter(|reported| !reported.ready && status::phase(pod) == "Pending")?.name;
    let logs = containers::logs_command(pod, container);
    let cause = Cause::new("it is still running, and the other containers wait for it");
    Some(
        cause
            .about(format!("Init container {container}"))
            .fix(format!("If this persists, check its output: {logs}")),
    )
}

/// The first failing init container, or else all failing containers.
fn container_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return Vec::new() };
    let first = spec.init_containers.iter().flatten().find_map(|container| {
        let reported = status
            .init_container_statuses
            .iter()
            .flatten()
            .find(|reported| reported.name == container.name)?;
        let cause = containers::cause(snapshot, pod, container, reported, true)?;
        Some(cause.about(format!("Init container {}", container.name)))
    });
    if let Some(first) = first {
        return vec![first];
    }
    let others = spec.containers.iter().filter_map(|container| {
        let reported =
            status.container_statuses.iter().flatten().find(|reported| reported.name == container.name)?;
        let cause = containers::cause(snapshot, pod, container, reported, false)?;
        Some(cause.about(format!("Container {}", container.name)))
    });
    others.collect()
}

pub fn problems(snapshot: &ClusterSnapshot, pods: &[Arc<Pod>]) -> Vec<Cause> {
    let causes = pods.iter().filter(|pod| !status::is_deleting(pod)).filter_map(|pod| {
        let (state, because) = diagnose(snapshot, pod);
        (!because.is_empty()).then(|| {
            Cause::new(state).about(pod_label(pod)).because(crate::explanation::merge_causes(because))
        })
    });
    crate::explanation::merge_causes(causes.collect())
}
