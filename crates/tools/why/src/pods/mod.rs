//! Explains pods, from scheduling gates to failing probes.
//!
//! This part also owns the rules for containers, scheduling and nodes. It does not know what owns a pod.

pub(crate) mod containers;
pub(crate) mod devices;
pub(crate) mod file_errors;
pub(crate) mod hints;
pub(crate) mod images;
pub(crate) mod log_causes;
pub(crate) mod nodes;
pub(crate) mod oom_kills;
pub(crate) mod permissions;
pub(crate) mod probes;
pub(crate) mod pvcs;
pub(crate) mod resource_claims;
pub(crate) mod runtime_socket;
pub(crate) mod scheduling;
pub(crate) mod variables;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use pod_rules::status;

use crate::explanation::culprit::{self, ObjectName};
use crate::explanation::{Cause, Diagnosis, merge_causes};
use crate::general::log_lines::mentions;
use crate::general::subject::PodSubject;
use crate::general::{self, sources, warnings};
use crate::snapshot::node_state;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text};
use crate::text::{Quoted, Text};
use crate::volumes::local_volumes::{disk, stranded};
use crate::volumes::pod_volumes;

/// A pod that has not started by then is stuck, even if nothing reports an error.
const MAX_SILENT_SECONDS: i64 = 300;

/// A pod's label in the causes of other objects.
pub fn pod_label(pod: &Pod) -> Text {
    text!("Pod {}", pod.metadata.name.as_deref().unwrap_or_default())
}

pub fn diagnose(snapshot: &ClusterSnapshot, pod: &Pod) -> Diagnosis {
    let phase = status::phase(pod);
    let is_evicted = pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Evicted"));
    let mut causes = match phase {
        "Succeeded" if !is_evicted => Vec::new(),
        "Succeeded" | "Failed" => failure_causes(snapshot, pod),
        _ if status::node_name(pod).is_empty() => scheduling::causes(snapshot, pod),
        _ => scheduled_pod_causes(snapshot, pod),
    };

    // The rules above have read the events and conditions of a pod that is not ready.
    let subject = PodSubject::new(snapshot, pod);
    if !status::is_terminal(pod) {
        if status::is_ready(pod) || causes.is_empty() {
            general::extend(snapshot, &subject.object, &mut causes);
        }
        causes.extend(oom_kills::of_pod(&subject, &causes));
    }

    let state = match phase {
        "Succeeded" => "has completed",
        "Failed" => "has failed",
        _ if status::is_ready(pod) && causes.iter().any(Cause::is_problem) => {
            "is ready now, but has a problem"
        }
        _ if status::is_ready(pod) => "is running and ready",
        "Running" if has_running_container(pod) => "is running but not ready",
        "Running" => "is not running",
        _ if status::node_name(pod).is_empty() => "is not scheduled",
        _ if causes.iter().any(Cause::is_problem) => "does not start",
        _ => "is starting",
    };
    (state.into(), causes)
}

fn has_running_container(pod: &Pod) -> bool {
    let mut statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    statuses.any(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()))
}

fn failure_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let subject = PodSubject::new(snapshot, pod);
    let reason = subject.object.str_at("/status/reason");
    let message = subject.object.str_at("/status/message");
    let cause = Cause::new(Quoted::new(&[reason, ": ", message.trim()].concat()));

    vec![match reason {
        "" => return container_causes(&subject),
        "Evicted" if mentions(message, &["emptydir"]) => {
            cause.fix("Raise the volume's sizeLimit, or write less.")
        }
        "Evicted" if mentions(message, &[" limit"]) => {
            cause.fix("Raise resources.limits.ephemeral-storage, or write less.")
        }
        "Evicted" => eviction_under_pressure(snapshot, pod, message, cause),
        "SysctlForbidden" => cause.fix(
            "Remove that sysctl from the pod, or allow it on the node with --kubelet-arg allowed-unsafe-sysctls=NAME.",
        ),
        "UnexpectedAdmissionError" if mentions(message, &["device"]) => cause.fix(
            "Check that the device is plugged in, and that its device plugin runs on that node. A pod that has failed is not \
             started again; its controller replaces it.",
        ),
        "DeadlineExceeded" => cause.fix("Raise activeDeadlineSeconds, or find out what takes so long."),
        _ => cause,
    }]
}

fn eviction_under_pressure(snapshot: &ClusterSnapshot, pod: &Pod, message: &str, cause: Cause) -> Cause {
    let cause = match disk::explain_eviction(snapshot, pod, message, &cause) {
        Some(by_volumes) => by_volumes,
        None => cause.fix("Its node was under resource pressure. Set requests that match its usage."),
    };

    // Other pods stay as they are after the pressure has ended, so they are a problem of their own.
    if culprit::controller(&pod.metadata).is_none_or(|owner| owner.kind == "Job") {
        return cause;
    }
    let condition = if mentions(message, &["memory"]) { "MemoryPressure" } else { node_state::DISK_PRESSURE };
    cause.blame(ObjectName::node(status::node_name(pod))).topic(condition)
}

fn node_cause(snapshot: &ClusterSnapshot, pod: &Pod) -> Option<Cause> {
    let name = status::node_name(pod);
    let is_reported = status::condition(pod, "Ready").is_some()
        || pod.status.as_ref().is_some_and(|status| status.container_statuses.is_some());
    match snapshot.nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name)) {
        // A node under pressure still runs its pods, so only a node that is not ready is a cause.
        Some(node) if node_state::readiness(node) != "True" => {
            Some(Cause::new(text!("its node {} is not ready", name)).because(nodes::problems(snapshot, node)))
        }
        None if snapshot.has_listed("nodes") && !is_reported => Some(
            Cause::new(text!("its node {} does not exist", name))
                .fix("Correct spec.nodeName, or leave it to the scheduler."),
        ),
        _ => None,
    }
}

/// A node that is Ready for the sake of its running pods, but starts no others.
fn failing_node_cause(snapshot: &ClusterSnapshot, pod: &Pod) -> Option<Cause> {
    let name = status::node_name(pod);
    let node = snapshot.nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name))?;
    let problems = nodes::start_problems(node);
    if problems.is_empty() {
        return None;
    }
    Some(Cause::new(text!("its node {} cannot start pods", name)).because(problems))
}

fn scheduled_pod_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    if let Some(cause) = node_cause(snapshot, pod) {
        return [vec![cause], stranded::pod_causes(snapshot, pod)].concat();
    }

    // What its containers report only repeats this, or is from before.
    let without_data = pod_volumes::pvcs_without_data(snapshot, pod);
    if !without_data.is_empty() && !status::is_ready(pod) {
        return without_data;
    }

    let subject = PodSubject::new(snapshot, pod);
    let mut causes =
        if status::phase(pod) == "Pending" { pod_volumes::blocking_pvcs(snapshot, pod) } else { Vec::new() };
    causes.extend(container_causes(&subject));
    runtime_socket::explain(snapshot, pod, &mut causes);
    if status::phase(pod) == "Pending" {
        causes.extend(failing_node_cause(snapshot, pod));
    }
    if status::is_ready(pod) {
        let missing = sources::missing_for(snapshot, subject.namespace(), subject.spec());
        if !missing.is_empty() {
            causes.push(Cause::new("it runs, but could not be started again").because(missing));
        }
        let resize =
            status::condition(pod, "PodResizePending").and_then(|condition| condition.message.as_deref());
        if let Some(message) = resize {
            causes.push(Cause::new(text!("its resize is pending: {}", Quoted::new(message))));
        }
        return causes;
    }

    let is_starting = !causes.is_empty() || snapshot.is_new(&subject.object);
    for entry in subject.spec().array_field("readinessGates").iter().take(MAX_PARTS) {
        let gate = entry.str_field("conditionType");
        if status::condition(pod, gate).is_none_or(|condition| condition.status != "True") {
            let cause = Cause::new(text!("its readiness gate {} is not True", gate));
            causes.push(if is_starting {
                cause.note()
            } else {
                cause.fix("Check the controller that sets this condition.")
            });
        }
    }

    // Some containers of a Job's pod finish before the others.
    if causes.is_empty() && (status::phase(pod) != "Running" || subject.spec()["restartPolicy"] == "Always") {
        causes.push(silent_start(&subject));
    }
    causes
}

/// The cause for a pod that is not ready, although none of its containers reports a problem.
fn silent_start(pod: &PodSubject<'_>) -> Cause {
    let snapshot = pod.snapshot;
    let latest =
        snapshot.latest_event(pod.uid(), |event| event.reason.as_deref() != Some("FailedScheduling"));
    if let Some(event) = latest
        && event.type_.as_deref() == Some("Warning")
    {
        return Cause::new(event_text(event));
    }

    let is_overdue = snapshot.seconds_since(&pod.object["status"]["startTime"]) > MAX_SILENT_SECONDS
        && !snapshot.is_new(&pod.object);
    let cause = Cause::new("it is starting, with no errors so far");
    if is_overdue { cause } else { cause.note() }
}

/// The causes of its containers, up to the init container for which the rest wait.
fn container_causes(pod: &PodSubject<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    for container in pod.containers().into_iter().take_while(|_| pod.snapshot.may_examine()) {
        // The kubelet stops the sidecars of a pod that has ended.
        let is_stopped_sidecar =
            container.is_init && !container.runs_once() && pod.object["status"]["phase"] == "Failed";
        let own = if is_stopped_sidecar { Vec::new() } else { containers::causes(&container) };
        let holds_up_others = container.is_init && !own.is_empty() && container.status["started"] != true;
        causes.extend(own.into_iter().map(|cause| cause.about(container.label())));
        if holds_up_others && pod.object["status"]["phase"] != "Running" {
            break;
        }
    }
    causes
}

/// Equal for replicas that run and behave alike. Only one of them is examined, which spares reading all their logs.
fn behaviour_key(snapshot: &ClusterSnapshot, pod: &Pod) -> Option<String> {
    let owner = &pod.metadata.owner_references.as_ref()?.first()?.uid;
    let reported = pod.status.as_ref()?;
    let statuses: Vec<&ContainerStatus> =
        reported.init_container_statuses.iter().chain(&reported.container_statuses).flatten().collect();
    if statuses.iter().all(|status| status.container_id.is_none()) || node_cause(snapshot, pod).is_some() {
        return None;
    }

    let revision = pod.metadata.labels.as_ref().and_then(|labels| labels.get("controller-revision-hash"));
    let mut key =
        format!("{owner} {revision:?} {:?} {:?} {}", reported.phase, reported.reason, status::is_ready(pod));
    for status in statuses {
        let exit = [&status.state, &status.last_state]
            .into_iter()
            .find_map(|state| state.as_ref()?.terminated.as_ref());
        key += &format!(" {} {:?}", status.ready, exit.map(|exit| (exit.exit_code, &exit.reason)));
    }
    Some(key)
}

/// What sets a ready replica apart in the general rules: its conditions, and the reasons of its warnings.
fn reports_key(snapshot: &ClusterSnapshot, pod: &Pod) -> String {
    if !status::is_ready(pod) {
        return String::new();
    }
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let conditions = conditions.map(|condition| format!("{}={} ", condition.type_, condition.status));
    let reasons = warnings::reasons_of_pod(snapshot, pod.metadata.uid.as_deref().unwrap_or_default());
    format!("{}{reasons:?}", conditions.collect::<String>())
}

pub fn problems(snapshot: &ClusterSnapshot, pods: &[Arc<Pod>]) -> Vec<Cause> {
    let mut groups: Vec<Vec<&Pod>> = Vec::new();
    let mut positions = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !status::is_deleting(pod)) {
        let position = match behaviour_key(snapshot, pod) {
            Some(key) => *positions.entry(key + &reports_key(snapshot, pod)).or_insert(groups.len()),
            None => groups.len(),
        };
        if position == groups.len() {
            groups.push(Vec::new());
        }
        groups[position].push(pod);
    }

    let examined = groups.iter().take_while(|_| snapshot.may_examine());
    merge_causes(examined.filter_map(|group| problem_of_replicas(snapshot, group)).collect())
}

fn problem_of_replicas(snapshot: &ClusterSnapshot, group: &[&Pod]) -> Option<Cause> {
    // The oldest has had the most time to show a problem.
    let oldest =
        group.iter().min_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0))?;
    let (state, because) = diagnose(snapshot, oldest);
    if because.is_empty() {
        return None;
    }

    let objects = group.iter().map(|pod| pod_label(pod)).collect();
    let cause = Cause { objects, ..Cause::summary(state, merge_causes(because)) };
    Some(cause.blame(culprit::workload_of(snapshot, oldest)).topic(culprit::PODS))
}
