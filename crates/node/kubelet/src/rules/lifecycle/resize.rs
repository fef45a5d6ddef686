//! In-place pod resize: compares granted with actual resources, and computes the changes. Whether a resize fits is
//! decided in `allocation`.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, ResourceRequirements};
use serde::Serialize;

use super::totals::{RESIZABLE_RESOURCES, totals};
use super::{Action, Inputs, Operation, RuntimeContainer, RuntimePod, State, WorkerState};
use crate::rules::pod::{all_containers, init_containers, spec};
use crate::rules::podspec::{container_limit, pod_limits, quantity};

/// Granted resources by container name. Pod-level resources have the empty name.
pub type Grants = BTreeMap<String, ResourceRequirements>;

const POD_LEVEL: &str = "";

/// The resources in the pod's spec.
pub fn desired_resources(pod: &Pod) -> Grants {
    let mut grants = Grants::new();
    for container in all_containers(pod) {
        grants.insert(container.name.clone(), container.resources.clone().unwrap_or_default());
    }
    if let Some(resources) = &spec(pod).resources {
        grants.insert(POD_LEVEL.to_owned(), resources.clone());
    }
    grants
}

/// The grants of an earlier kubelet: what existing containers were created with, or resized to according to their
/// status.
pub fn restore_grants(pod: &Pod, runtime: &RuntimePod, worker_state: &WorkerState) -> Grants {
    let mut grants = desired_resources(pod);
    for (name, resources) in &mut grants {
        if let Some(instance) = runtime.newest_instance(name)
            && let Some(actual) = actual_resources(worker_state, instance)
        {
            resources.clone_from(actual);
        }
    }

    let Some(desired) = grants.remove(POD_LEVEL) else { return grants };
    let reported = pod.status.as_ref().and_then(|status| status.resources.clone());

    // If the pending resize is what adds pod-level resources, the status has at most the containers' totals.
    let is_pending = pod_rules::status::condition(pod, "PodResizePending").is_some();
    let has_only_totals =
        reported.is_none() || reported == totals(&with_granted_resources(pod, &grants)).resources;
    if !(is_pending && has_only_totals) {
        grants.insert(POD_LEVEL.to_owned(), reported.unwrap_or(desired));
    }
    grants
}

/// The pod with its granted resources in place of those in its spec.
pub fn with_granted_resources(pod: &Pod, grants: &Grants) -> Pod {
    let mut pod = pod.clone();
    let Some(spec) = &mut pod.spec else { return pod };
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(resources) = grants.get(&container.name) {
            container.resources = Some(resources.clone());
        }
    }

    spec.resources = grants.get(POD_LEVEL).cloned();
    pod
}

pub fn grants_are_equal(one: &Grants, other: &Grants) -> bool {
    let mut pairs = one.values().zip(other.values());
    one.keys().eq(other.keys()) && pairs.all(|(one, other)| changed_resources(one, other).is_empty())
}

/// The container's actual resources, if known.
pub(super) fn actual_resources<'a>(
    worker_state: &'a WorkerState,
    instance: &'a RuntimeContainer,
) -> Option<&'a ResourceRequirements> {
    let record = worker_state.containers.get(&instance.name);
    match record.and_then(|record| record.resized.as_ref()) {
        Some(resized) if resized.id == instance.id => Some(&resized.resources),
        _ => instance.resources.as_ref(),
    }
}

#[derive(PartialEq)]
struct RequestAndLimit {
    request: Option<Quantity>,
    limit: Option<Quantity>,
}

/// Stored data: a missing request is the limit, since an earlier release ran static pods without that default.
fn request_and_limit(resources: &ResourceRequirements, name: &str) -> RequestAndLimit {
    let limit = quantity(resources.limits.as_ref(), name);
    RequestAndLimit { request: quantity(resources.requests.as_ref(), name).or(limit), limit }
}

/// The names of the resizable resources that differ.
fn changed_resources(one: &ResourceRequirements, other: &ResourceRequirements) -> Vec<&'static str> {
    let differs = |name: &&str| request_and_limit(one, name) != request_and_limit(other, name);
    RESIZABLE_RESOURCES.into_iter().filter(differs).collect()
}

/// How a resize is applied to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResizeMethod {
    InPlace,
    /// As its `resizePolicy` requires.
    Restart,
}

/// The resources for which the container has the pod's limit, if that has changed since the container was created.
fn changed_inherited_limits(
    pod: &Pod,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> Vec<&'static str> {
    let (Some(before), Some(after)) = (&instance.pod_resources, &spec(pod).resources) else {
        return Vec::new();
    };
    let has_changed = |name: &&str| {
        container_limit(container, name).is_none()
            && quantity(before.limits.as_ref(), name) != quantity(after.limits.as_ref(), name)
    };
    RESIZABLE_RESOURCES.into_iter().filter(has_changed).collect()
}

pub(super) fn required_resize(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> Option<ResizeMethod> {
    let actual = actual_resources(inputs.worker_state, instance)?;
    let unset = ResourceRequirements::default();
    let changed = changed_resources(actual, container.resources.as_ref().unwrap_or(&unset));

    let policies = container.resize_policy.as_deref().unwrap_or_default();
    let requires_restart = |name: &&str| {
        policies
            .iter()
            .any(|policy| policy.resource_name == **name && policy.restart_policy == "RestartContainer")
    };

    // Without a restart, an inherited limit changes along with the pod's cgroup.
    if changed_inherited_limits(inputs.pod, container, instance).iter().any(requires_restart) {
        return Some(ResizeMethod::Restart);
    }
    match changed.as_slice() {
        [] => None,
        changed if changed.iter().any(requires_restart) => Some(ResizeMethod::Restart),
        _ => Some(ResizeMethod::InPlace),
    }
}

fn required_resizes<'a>(inputs: &Inputs<'a>) -> impl Iterator<Item = (&'a RuntimeContainer, ResizeMethod)> {
    let runtime = inputs.runtime;
    all_containers(inputs.pod).filter_map(move |container| {
        let instance =
            runtime.newest_instance(&container.name).filter(|instance| instance.state == State::Running)?;
        required_resize(inputs, container, instance).map(|change| (instance, change))
    })
}

/// Whether any container does not have its granted resources yet.
pub fn is_resize_in_progress(inputs: &Inputs<'_>) -> bool {
    inputs.worker_state.in_flight.contains_key(&Operation::Resize)
        || inputs.worker_state.limits.is_some_and(|limits| limits != pod_limits(inputs.pod))
        || required_resizes(inputs).next().is_some()
}

/// The in-place resize that is due, if any. Restarts come first, because they may free resources.
pub(super) fn resize_action(inputs: &Inputs<'_>) -> Option<Action> {
    let mut ids = Vec::new();
    for (instance, change) in required_resizes(inputs) {
        match change {
            ResizeMethod::InPlace => ids.push(instance.id.clone()),
            ResizeMethod::Restart => return None,
        }
    }

    let before = inputs.worker_state.limits?;
    if before != pod_limits(inputs.pod) && spec(inputs.pod).resources.is_some() {
        // Containers without limits of their own have the pod's.
        let running = inputs.runtime.containers.iter().filter(|instance| instance.state == State::Running);
        ids = running.map(|instance| instance.id.clone()).collect();
    }

    if ids.is_empty() && before == pod_limits(inputs.pod) {
        return None;
    }
    Some(Action::Resize { ids, before })
}

/// The limits that the pod's cgroup needs before containers restart for a resize. One may start while another is still stopping,
/// and cgroup v1 refuses a CPU quota above the pod's. The weight is left out, so that [`resize_action`] always follows.
pub fn limits_before_restart(inputs: &Inputs<'_>) -> Option<Limits> {
    let restarts = required_resizes(inputs).any(|(_, method)| method == ResizeMethod::Restart);
    if !restarts || inputs.worker_state.in_flight.contains_key(&Operation::Resize) {
        return None;
    }

    let wide = limits_during_resize(&inputs.worker_state.limits?, &pod_limits(inputs.pod));
    Some(Limits { cpu_shares: None, ..wide })
}

/// The limits of the pod's cgroup during a resize: wide enough for both the old and the new.
pub fn limits_during_resize(before: &Limits, after: &Limits) -> Limits {
    // No limit on either side means no limit.
    let wider = |one: Option<i64>, other: Option<i64>| one.zip(other).map(|(one, other)| one.max(other));
    Limits {
        cpu_shares: before.cpu_shares.max(after.cpu_shares),
        cpu_quota: wider(before.cpu_quota, after.cpu_quota),
        cpu_period: after.cpu_period,
        memory: wider(before.memory, after.memory),
        pids: after.pids,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<Entry<'a>>,
    containers: Vec<Entry<'a>>,
    generation: i64,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
}

#[derive(Serialize)]
struct Entry<'a> {
    name: &'a str,
    resources: ResourceRequirements,
}

impl<'a> Entry<'a> {
    fn of(container: &'a ContainerSpec) -> Self {
        Self { name: &container.name, resources: container.resources.clone().unwrap_or_default() }
    }
}

/// The message of a resize event: what happened, and the pod's requested resources.
pub fn resize_event_message(pod: &Pod, stage: &str, error: &str) -> String {
    let summary = Summary {
        init_containers: init_containers(pod).iter().map(Entry::of).collect(),
        containers: spec(pod).containers.iter().map(Entry::of).collect(),
        generation: pod.metadata.generation.unwrap_or(0),
        error,
    };

    match serde_json::to_string(&summary) {
        Ok(summary) => format!("Pod resize {stage}: {summary}"),
        Err(_) => format!("Pod resize {stage}"),
    }
}
