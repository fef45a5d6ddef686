//! The status that a hollow node reports for a pod, as strategic merge patches.

use std::net::Ipv4Addr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::{PartialContainer, PartialPod};
use pod_rules::status::condition;
use serde_json::{Value, json};

/// The state of a running pod's containers.
#[derive(Clone, Copy)]
pub struct Running {
    pub is_ready: bool,
    pub restarts: i32,
}

impl Running {
    /// Whether the pod's status already says so.
    pub fn is_reported(self, pod: &PartialPod) -> bool {
        let Some(ready) = condition(pod, "Ready") else { return false };
        ready.status == condition_status(self.is_pod_ready(pod))
            && ready.observed_generation == pod.metadata.generation
            && reported_restarts(pod) == Some(self.restarts)
    }

    fn is_pod_ready(self, pod: &PartialPod) -> bool {
        let gates = pod.spec.as_ref().and_then(|spec| spec.readiness_gates.as_deref()).unwrap_or_default();
        let is_true = |kind| condition(pod, kind).is_some_and(|found| found.status == "True");
        self.is_ready && gates.iter().all(|gate| is_true(&gate.condition_type))
    }

    pub fn patch(self, pod: &PartialPod, pod_ip: &str, host_ip: Ipv4Addr, now: &Time) -> Value {
        let has_restarted = reported_restarts(pod) != Some(self.restarts);
        let values =
            [("Initialized", true), ("ContainersReady", self.is_ready), ("Ready", self.is_pod_ready(pod))];
        let conditions = values.map(|(kind, value)| {
            let status = condition_status(value);
            let since = match condition(pod, kind) {
                Some(old) if old.status == status && !has_restarted => old.last_transition_time.as_ref(),
                _ => Some(now),
            };
            json!({"type": kind, "status": status, "lastTransitionTime": since, "observedGeneration": pod.metadata.generation})
        });

        let running = |container: &PartialContainer| {
            json!({"name": container.name, "image": container.image, "imageID": "", "ready": self.is_ready,
                   "started": true, "restartCount": self.restarts, "state": {"running": {"startedAt": now}}})
        };
        let statuses: Vec<Value> = containers(pod).iter().map(running).collect();
        let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).unwrap_or(now);

        json!({"metadata": {"uid": pod.metadata.uid}, "status": {
            "phase": "Running", "podIP": pod_ip, "podIPs": [{"ip": pod_ip}], "hostIP": host_ip,
            "startTime": start_time, "observedGeneration": pod.metadata.generation, "conditions": conditions,
            "containerStatuses": statuses, "initContainerStatuses": init_statuses(pod, now, &running),
        }})
    }
}

/// All containers have exited with this code, and are not restarted.
pub fn exited(pod: &PartialPod, code: i32, now: &Time) -> Value {
    let statuses: Vec<Value> =
        containers(pod).iter().map(|container| terminated(container, code, now)).collect();
    let conditions = ["ContainersReady", "Ready"]
        .map(|kind| json!({"type": kind, "status": "False", "lastTransitionTime": now}));

    json!({"metadata": {"uid": pod.metadata.uid}, "status": {
        "phase": if code == 0 { "Succeeded" } else { "Failed" },
        "conditions": conditions,
        "containerStatuses": statuses,
        "initContainerStatuses": init_statuses(pod, now, &|sidecar| terminated(sidecar, 0, now)),
    }})
}

/// Init containers have completed, except for sidecars.
fn init_statuses(
    pod: &PartialPod,
    now: &Time,
    sidecar: &dyn Fn(&PartialContainer) -> Value,
) -> Option<Vec<Value>> {
    let containers = pod.spec.as_ref()?.init_containers.as_ref()?;
    let statuses = containers.iter().map(|container| {
        if container.restart_policy.as_deref() == Some("Always") {
            return sidecar(container);
        }
        let mut status = terminated(container, 0, now);
        status["ready"] = true.into();
        status
    });
    Some(statuses.collect())
}

fn terminated(container: &PartialContainer, code: i32, now: &Time) -> Value {
    let reason = if code == 0 { "Completed" } else { "Error" };
    json!({"name": container.name, "image": container.image, "imageID": "", "ready": false, "restartCount": 0,
           "state": {"terminated": {"exitCode": code, "reason": reason, "startedAt": now, "finishedAt": now}}})
}

fn containers(pod: &PartialPod) -> &[PartialContainer] {
    pod.spec.as_ref().map(|spec| spec.containers.as_slice()).unwrap_or_default()
}

fn reported_restarts(pod: &PartialPod) -> Option<i32> {
    Some(pod.status.as_ref()?.container_statuses.as_ref()?.first()?.restart_count)
}

fn condition_status(value: bool) -> &'static str {
    if value { "True" } else { "False" }
}
