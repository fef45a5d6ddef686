//! A pod's next actions and its status, as pure functions of its spec, the runtime's state, the worker's state and the
//! time.

mod admit;
mod backoff;
mod decide;
mod lost;
pub mod resize;
mod restart;
pub mod restart_all;
mod status;
#[cfg(test)]
mod tests;
mod totals;
mod transitions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use host::cgroup::Limits;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use small_code::{CollectBTree, StableSort};

use crate::rules::pod::{is_deleted, is_terminal};

pub(crate) use admit::{REJECTED, SYSCTL_FORBIDDEN};
pub use backoff::Backoff;
pub use decide::{decide, has_finished};
pub(crate) use lost::reported_status;
pub use status::pod_status;
pub(crate) use status::{delay_terminal_phase, go_duration};
pub(crate) use transitions::keep_terminated_states;

/// The `status.reason` of a pod that was evicted, or rejected under node pressure.
pub(crate) const EVICTED: &str = "Evicted";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    pub id: String,
    /// Whether the runtime reports it as ready.
    pub ready: bool,
    /// The number of earlier sandboxes.
    pub attempt: u32,
    pub created_at: Timestamp,
    /// Its IP addresses, the primary one first.
    pub ips: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Created,
    Running,
    Exited,
    /// The runtime lost it.
    Unknown,
}

/// One instance of a container in the runtime. Each restart creates another.
#[derive(Debug, Clone, PartialEq)]
pub struct RuntimeContainer {
    pub id: String,
    pub name: String,
    pub sandbox: String,
    pub state: State,
    /// The number of earlier instances.
    pub restart_count: u32,
    /// See [`restart_all`].
    pub round: u32,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub exit_code: i32,
    /// The runtime's reason for the exit.
    pub reason: String,
    /// The termination message, or else the runtime's message.
    pub message: String,
    pub image: String,
    /// Image digest.
    pub image_id: String,
    /// The hash of its spec; empty if unknown.
    pub hash: String,
    /// The resources that it was created with, if known.
    pub resources: Option<ResourceRequirements>,
    /// The pod-level resources at that time, if any.
    pub pod_resources: Option<ResourceRequirements>,
    pub log_path: String,
    /// Paths of its recursively read-only mounts.
    pub recursive_read_only: Vec<String>,
    /// The identity of its first process, if the runtime reports it.
    pub user: Option<cri::messages::LinuxContainerUser>,
}

/// The sandboxes and containers of one pod, each newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RuntimePod {
    pub sandboxes: Vec<Sandbox>,
    pub containers: Vec<RuntimeContainer>,
}

impl RuntimePod {
    pub fn sort(&mut self) {
        self.sandboxes
            .stable_sort_by(|a, b| (b.attempt, b.created_at, &b.id).cmp(&(a.attempt, a.created_at, &a.id)));
        let age = |container: &RuntimeContainer| {
            (container.restart_count, container.created_at, container.id.clone())
        };
        self.containers.stable_sort_by_key(|container| std::cmp::Reverse(age(container)));
    }

    pub fn has_running_containers(&self) -> bool {
        self.containers.iter().any(|container| container.state == State::Running)
    }

    pub fn newest_instance(&self, name: &str) -> Option<&RuntimeContainer> {
        self.containers.iter().find(|container| container.name == name)
    }

    pub fn instances_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a RuntimeContainer> + 'a {
        self.containers.iter().filter(move |container| container.name == name)
    }

    /// The sandbox that containers can be started in.
    pub fn ready_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// CamelCase, one of upstream's.
    pub reason: String,
    pub message: String,
}

impl Waiting {
    pub(crate) fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResults {
    /// The container's ID. Results of earlier instances do not count.
    pub id: String,
    /// Its startup probe succeeded, or it has none.
    pub started: bool,
    /// Its readiness probe succeeds, or it has none.
    pub ready: bool,
    /// The liveness or startup probe that has failed.
    pub failed: Option<ProbeKind>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// A failure restarts the container.
    Liveness,
    /// A failure removes the pod from its Services.
    Readiness,
    /// Holds back the other two until it succeeds.
    Startup,
}

/// The resources that one instance of a container was resized to.
#[derive(Debug, Clone, PartialEq)]
pub struct ResizedInstance {
    pub id: String,
    pub resources: ResourceRequirements,
}

/// What a worker knows about a container that the runtime does not.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ContainerRecord {
    pub waiting: Option<Waiting>,
    pub retry_at: Option<Timestamp>,
    pub restart_backoff: Backoff,
    pub probe_results: Option<ProbeResults>,
    pub resized: Option<ResizedInstance>,
    /// The ID of a container that was stopped to be replaced, regardless of its exit code.
    pub replaced_id: Option<String>,
    /// The ID of a sidecar whose preStop hook has been started ahead of its stop.
    pub pre_stopped_id: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResizeState {
    /// It was not granted: `Deferred` or `Infeasible`, and why.
    pub pending: Option<Waiting>,
    /// It was granted and is being applied.
    pub in_progress: bool,
    pub error: Option<String>,
}

/// An asynchronous operation on a pod. At most one of each runs at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// The part of admission that calls device plugins.
    Admit,
    Volumes,
    Sandbox,
    Start(String),
    Kill(String),
    Resize,
    RemoveDead,
    Teardown,
    Delete,
}

impl std::fmt::Display for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Admit => f.write_str("allocate devices"),
            Self::Volumes => f.write_str("set up volumes"),
            Self::Sandbox => f.write_str("create or stop the sandbox"),
            Self::Start(name) => write!(f, "start container {name}"),
            Self::Kill(name) => write!(f, "stop container {name}"),
            Self::Resize => f.write_str("resize containers"),
            Self::RemoveDead => f.write_str("remove dead containers and sandboxes"),
            Self::Teardown => f.write_str("release volumes and the cgroup"),
            Self::Delete => f.write_str("delete the pod"),
        }
    }
}

/// What a worker remembers between decisions. It is lost when the kubelet restarts.
#[derive(Debug, Clone, Default)]
pub struct WorkerState {
    /// By container name.
    pub containers: BTreeMap<String, ContainerRecord>,
    /// Operations in progress; for kills, with their deadline.
    pub in_flight: BTreeMap<Operation, Option<Timestamp>>,
    pub retry_at: BTreeMap<Operation, Timestamp>,
    /// Sandboxes that were stopped. One that died by itself holds its IP address and ports until then.
    pub stopped_sandboxes: BTreeSet<String>,
    /// A sandbox whose IP address is from an earlier pod CIDR of the node, or whose interface was deleted.
    pub unreachable_sandbox: Option<String>,
    pub awaits_devices: bool,
    pub volumes_ready: bool,
    /// The limits of the pod's cgroup.
    pub limits: Option<Limits>,
    pub resizing: ResizeState,
    pub terminating_since: Option<Timestamp>,
    /// Volumes and the cgroup were released.
    pub torn_down: bool,
    /// The pod has finished, and the node needs the disk space of its containers.
    pub reclaims_disk: bool,
    /// The API object is gone, or never was.
    pub deleted: bool,
    pub started_at: Option<Timestamp>,
}

impl WorkerState {
    pub fn container_record(&self, name: &str) -> ContainerRecord {
        self.containers.get(name).cloned().unwrap_or_default()
    }

    pub fn is_replaced(&self, container: &RuntimeContainer) -> bool {
        let record = self.containers.get(&container.name);
        record.and_then(|record| record.replaced_id.as_deref()) == Some(container.id.as_str())
    }

    /// Whether the container's start, which includes its postStart hook, is still in progress.
    pub fn is_starting(&self, name: &str) -> bool {
        self.in_flight.keys().any(|op| matches!(op, Operation::Start(starting) if starting == name))
    }

    /// The probe results of this container instance.
    pub fn probe_results(&self, container: &RuntimeContainer) -> Option<&ProbeResults> {
        let results = self.containers.get(&container.name)?.probe_results.as_ref()?;
        (results.id == container.id).then_some(results)
    }
}

/// Everything that a decision depends on.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub pod: &'a Pod,
    /// The API object vanished without a grace period.
    pub gone: bool,
    pub runtime: &'a RuntimePod,
    pub worker_state: &'a WorkerState,
    pub node: &'a NodeFacts,
    pub now: Timestamp,
}

impl Inputs<'_> {
    /// Whether the pod is deleted, has a terminal phase, or is being stopped. No container restarts then.
    fn is_terminating(&self) -> bool {
        self.gone
            || is_deleted(self.pod)
            || is_terminal(self.pod)
            || self.worker_state.terminating_since.is_some()
    }

    /// Whether a container runs, or the runtime may be starting one.
    pub fn may_have_running_containers(&self) -> bool {
        self.runtime.has_running_containers()
            || self.worker_state.in_flight.keys().any(|op| matches!(op, Operation::Start(_)))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The node's IP addresses, the primary one first.
    pub addresses: Vec<String>,
    /// The runtime's name, which prefixes container IDs.
    pub runtime_name: String,
    /// Another prefix for container IDs.
    pub reported_runtime_name: Option<String>,
    /// `allowedUnsafeSysctls`; a trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,
    pub app_armor: bool,
    /// SELinux is enabled and has a policy for containers.
    pub selinux: bool,
    /// `crashLoopBackOff.maxContainerRestartPeriod`
    pub max_restart_delay: Option<std::time::Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Admit,
    PrepareVolumes,
    CreateSandbox {
        /// The number of earlier sandboxes.
        attempt: u32,
    },
    StopSandboxes {
        ids: Vec<String>,
    },
    Start {
        name: String,
        /// The number of earlier instances.
        restart_count: u32,
        sandbox: String,
        /// Its new restart backoff.
        restart_backoff: Backoff,
    },
    Kill {
        name: String,
        id: String,
        /// The grace period, including the preStop hook.
        grace: Duration,
        /// For the event.
        message: String,
        /// It is replaced regardless of its exit code.
        replace: bool,
    },
    /// Run the preStop hook of a sidecar whose turn to stop has not come.
    PreStop {
        name: String,
        id: String,
        grace: Duration,
    },
    /// Apply the granted resources to running containers.
    Resize {
        /// The containers whose resources differ.
        ids: Vec<String>,
        /// The current limits of the pod's cgroup.
        before: Limits,
    },
    Cancel(Operation),
    /// Remove dead containers and sandboxes.
    RemoveDead {
        containers: Vec<String>,
        sandboxes: Vec<String>,
    },
    Teardown,
    Delete,
    /// The worker is done.
    Finish,
}

impl Action {
    /// The operation that it runs as; `None` if it completes immediately.
    pub fn op(&self) -> Option<Operation> {
        Some(match self {
            Self::Admit => Operation::Admit,
            Self::PrepareVolumes => Operation::Volumes,
            Self::CreateSandbox { .. } | Self::StopSandboxes { .. } => Operation::Sandbox,
            Self::Start { name, .. } => Operation::Start(name.clone()),
            Self::Kill { name, .. } | Self::PreStop { name, .. } => Operation::Kill(name.clone()),
            Self::Resize { .. } => Operation::Resize,
            Self::RemoveDead { .. } => Operation::RemoveDead,
            Self::Teardown => Operation::Teardown,
            Self::Delete => Operation::Delete,
            Self::Cancel(_) | Self::Finish => return None,
        })
    }
}

/// What to do now, and when to decide again if nothing happens before.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// In order, though none waits for another.
    pub actions: Vec<Action>,
    /// When to decide again.
    pub wake: Option<Timestamp>,
}

impl Decision {
    fn wake_at(&mut self, time: Timestamp) {
        self.wake = Some(self.wake.map_or(time, |earlier| earlier.min(time)));
    }
}

fn running_container_names(runtime: &RuntimePod) -> BTreeSet<&str> {
    let running = runtime.containers.iter().filter(|container| container.state == State::Running);
    running.map(|container| container.name.as_str()).collect_btree()
}
