//! Pods that are resized while they run: what their containers were granted, what they have, and what it takes from the one
//! to the other. Whether there is room for a wish is not decided here.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, ResourceRequirements};
use serde::Serialize;

use super::{Action, Container, Decision, Inputs, Op, RuntimePod, State, WorkerState};
use crate::pod::{init_containers, is_sidecar, spec};
use crate::podspec::{pod_limits, quantity};

/// What containers were granted, by name; what the pod has as a whole has no name.
pub type Grants = BTreeMap<String, ResourceRequirements>;

const WHOLE: &str = "";

/// What the pod's spec asks for.
#[must_use]
pub fn asked(pod: &Pod) -> Grants {
    let all = init_containers(pod).iter().chain(&spec(pod).containers);
    let of =
        |container: &ContainerSpec| (container.name.clone(), container.resources.clone().unwrap_or_default());
    let whole = spec(pod).resources.clone().map(|resources| (WHOLE.to_owned(), resources));
    all.map(of).chain(whole).collect()
}

/// What an earlier kubelet granted: containers that are there were made with it, or got it since, as it said in their status.
#[must_use]
pub fn granted_before(pod: &Pod, runtime: &RuntimePod, memory: &WorkerState) -> Grants {
    let mut grants = asked(pod);
    for (name, resources) in &mut grants {
        if let Some(has) = runtime.newest(name).and_then(|found| has(memory, found)) {
            resources.clone_from(has);
        }
    }
    let known = pod.status.as_ref().and_then(|status| status.resources.clone());
    if let Some((whole, known)) = grants.get_mut(WHOLE).zip(known) {
        *whole = known;
    }
    grants
}

/// The pod with what it was granted in place of what it asks for.
#[must_use]
pub fn as_granted(pod: &Pod, grants: &Grants) -> Pod {
    let mut pod = pod.clone();
    let Some(spec) = &mut pod.spec else { return pod };
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(resources) = grants.get(&container.name) {
            container.resources = Some(resources.clone());
        }
    }
    if let Some(resources) = grants.get(WHOLE) {
        spec.resources = Some(resources.clone());
    }
    pod
}

/// Whether two lists of grants come to the same, however they are written.
#[must_use]
pub fn is_same(one: &Grants, other: &Grants) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|((name, one), (same, other))| name == same && compute(one) == compute(other))
}

/// What this container has, as far as anybody knows.
pub(super) fn has<'a>(memory: &'a WorkerState, found: &'a Container) -> Option<&'a ResourceRequirements> {
    let since = memory.containers.get(&found.name).and_then(|memory| memory.has.as_ref());
    let since = since.filter(|(id, _)| *id == found.id).map(|(_, resources)| resources);
    since.or(found.resources.as_ref())
}

/// Requests and limits of one resource.
type Amounts = [Option<Quantity>; 2];

/// Of CPU, and of memory. Nothing else can change. A missing request is the limit: earlier releases ran static pods without
/// that default.
fn compute(resources: &ResourceRequirements) -> [Amounts; 2] {
    ["cpu", "memory"].map(|name| {
        let limit = quantity(resources.limits.as_ref(), name);
        [quantity(resources.requests.as_ref(), name).or(limit), limit]
    })
}

/// How a container comes from what it has to what it was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// While it runs.
    Update,
    /// By another one in its place, as its policy wants it.
    Replace,
}

/// What is to be done about a running container's resources, if anything.
pub(super) fn change(memory: &WorkerState, container: &ContainerSpec, found: &Container) -> Option<Change> {
    let now = compute(has(memory, found)?);
    let then = compute(container.resources.as_ref().unwrap_or(&ResourceRequirements::default()));
    let changed = ["cpu", "memory"].into_iter().zip(now.into_iter().zip(then));
    let changed: Vec<_> = changed.filter(|(_, (now, then))| now != then).map(|(name, _)| name).collect();
    let policies = container.resize_policy.as_deref().unwrap_or_default();
    let replaces = |name: &&str| {
        policies
            .iter()
            .any(|policy| policy.resource_name == **name && policy.restart_policy == "RestartContainer")
    };
    match changed.as_slice() {
        [] => None,
        changed if changed.iter().any(replaces) => Some(Change::Replace),
        _ => Some(Change::Update),
    }
}

/// Running containers that are there to stay, and what is to be done about their resources.
fn changes<'a>(inputs: &Inputs<'a>) -> impl Iterator<Item = (&'a Container, Change)> {
    let (runtime, memory) = (inputs.runtime, inputs.memory);
    let sidecars = init_containers(inputs.pod).iter().filter(|container| is_sidecar(container));
    sidecars.chain(&spec(inputs.pod).containers).filter_map(move |container| {
        let found = runtime.newest(&container.name).filter(|found| found.state == State::Running)?;
        change(memory, container, found).map(|change| (found, change))
    })
}

/// Whether some container does not have yet what it was granted.
#[must_use]
pub fn is_under_way(inputs: &Inputs<'_>) -> bool {
    inputs.memory.in_flight.contains_key(&Op::Resize)
        || inputs.memory.limits.is_some_and(|limits| limits != pod_limits(inputs.pod))
        || changes(inputs).next().is_some()
}

/// Brings what runs to what was granted. Those that are to be replaced go first: what they leave may be needed.
pub(super) fn resize(inputs: &Inputs<'_>, decision: &mut Decision) {
    let mut ids = Vec::new();
    for (found, change) in changes(inputs) {
        match change {
            Change::Update => ids.push(found.id.clone()),
            Change::Replace => return,
        }
    }
    let Some(before) = inputs.memory.limits else { return };
    if before != pod_limits(inputs.pod) && spec(inputs.pod).resources.is_some() {
        // Containers without limits of their own have the pod's.
        let running = inputs.runtime.containers.iter().filter(|found| found.state == State::Running);
        ids = running.map(|found| found.id.clone()).collect();
    }
    if !ids.is_empty() || before != pod_limits(inputs.pod) {
        super::decide::propose(inputs, Action::Resize { ids, before }, decision);
    }
}

/// The limits of a pod's group while its containers change one by one: what allows both the old and the new.
#[must_use]
pub fn meanwhile(before: &Limits, after: &Limits) -> Limits {
    // Without a limit there is nothing to be wider than.
    let wider = |one: Option<i64>, other: Option<i64>| one.zip(other).map(|(one, other)| one.max(other));
    Limits {
        cpu_shares: before.cpu_shares.max(after.cpu_shares),
        cpu_quota: wider(before.cpu_quota, after.cpu_quota),
        cpu_period: after.cpu_period,
        memory: wider(before.memory, after.memory),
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

/// The words of an event about a resize: what happened, and everything that the pod asks for.
#[must_use]
pub fn event<'a>(pod: &'a Pod, what: &str, error: &'a str) -> String {
    let entries = |containers: &'a [ContainerSpec]| -> Vec<Entry<'a>> {
        let of = |found: &'a ContainerSpec| Entry {
            name: &found.name,
            resources: found.resources.clone().unwrap_or_default(),
        };
        containers.iter().map(of).collect()
    };
    let summary = Summary {
        init_containers: entries(init_containers(pod)),
        containers: entries(&spec(pod).containers),
        generation: pod.metadata.generation.unwrap_or(0),
        error,
    };
    match serde_json::to_string(&summary) {
        Ok(summary) => format!("Pod resize {what}: {summary}"),
        Err(_) => format!("Pod resize {what}"),
    }
}
