//! In-place pod resize: compares granted with actual resources, and computes the changes. Whether a resize fits is
//! decided in `allocation`.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, ResourceRequirements};
use serde::Serialize;
use small_code::CollectBTree;

use super::{Action, Container, Decision, Inputs, Op, RuntimePod, State, WorkerState};
use crate::pod::{init_containers, is_sidecar, spec};
use crate::podspec::{pod_limits, quantity};

/// Granted resources by container name. Pod-level resources have the empty name.
pub type Grants = BTreeMap<String, ResourceRequirements>;

const WHOLE: &str = "";

/// The resources in the pod's spec.
pub fn requested(pod: &Pod) -> Grants {
    let all = init_containers(pod).iter().chain(&spec(pod).containers);
    let of =
        |container: &ContainerSpec| (container.name.clone(), container.resources.clone().unwrap_or_default());
    let whole = spec(pod).resources.clone().map(|resources| (WHOLE.to_owned(), resources));
    all.map(of).chain(whole).collect_btree()
}

/// The grants of an earlier kubelet: what existing containers were created with, or resized to according to their
/// status.
pub fn granted_before(pod: &Pod, runtime: &RuntimePod, memory: &WorkerState) -> Grants {
    let mut grants = requested(pod);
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

/// The pod with its granted resources in place of those in its spec.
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

pub fn is_same(one: &Grants, other: &Grants) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|((name, one), (same, other))| name == same && compute(one) == compute(other))
}

/// The container's actual resources, if known.
pub(super) fn has<'a>(memory: &'a WorkerState, found: &'a Container) -> Option<&'a ResourceRequirements> {
    let since = memory.containers.get(&found.name).and_then(|memory| memory.has.as_ref());
    let since = since.filter(|(id, _)| *id == found.id).map(|(_, resources)| resources);
    since.or(found.resources.as_ref())
}

type Amounts = [Option<Quantity>; 2];

/// CPU and memory, the only resizable resources. A missing request is the limit: earlier releases ran static pods
/// without that default.
fn compute(resources: &ResourceRequirements) -> [Amounts; 2] {
    ["cpu", "memory"].map(|name| {
        let limit = quantity(resources.limits.as_ref(), name);
        [quantity(resources.requests.as_ref(), name).or(limit), limit]
    })
}

/// How a resize is applied to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// In place.
    Update,
    /// By a restart, as its `resizePolicy` requires.
    Replace,
}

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

fn changes<'a>(inputs: &Inputs<'a>) -> impl Iterator<Item = (&'a Container, Change)> {
    let runtime = inputs.runtime;
    let memory = inputs.memory;
    let sidecars = init_containers(inputs.pod).iter().filter(|container| is_sidecar(container));
    sidecars.chain(&spec(inputs.pod).containers).filter_map(move |container| {
        let found = runtime.newest(&container.name).filter(|found| found.state == State::Running)?;
        change(memory, container, found).map(|change| (found, change))
    })
}

/// Whether any container does not have its granted resources yet.
pub fn is_under_way(inputs: &Inputs<'_>) -> bool {
    inputs.memory.in_flight.contains_key(&Op::Resize)
        || inputs.memory.limits.is_some_and(|limits| limits != pod_limits(inputs.pod))
        || changes(inputs).next().is_some()
}

/// Proposes the actions of a resize. Restarts come first, because they may free resources.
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

/// The limits of the pod's cgroup during a resize: wide enough for both the old and the new.
pub fn meanwhile(before: &Limits, after: &Limits) -> Limits {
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

/// The message of a resize event: what happened, and the pod's requested resources.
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
