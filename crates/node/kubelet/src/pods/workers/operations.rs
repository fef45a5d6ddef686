//! Starts a worker's actions and handles their results. Each operation is a task, and at most one of a kind runs.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use futures::FutureExt as _;
use host::cgroup::Limits;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_files::io_error::NodeIoError;
use small_code::SpawnBoxedInSet;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

use super::PodWorker;
use crate::containers::runtime_manager::{
    AppliedResize, KillRequest, ResizeRequest, ResizedContainer, StartGuard, StartRequest, TargetContainer,
};
use crate::resources::isolation::IsolationError;
use crate::resources::topology_manager::AdmissionError;
use crate::rules::lifecycle::resize::limits_before_restart;
use crate::rules::lifecycle::restart_all::{awaits_restart, starting_round};
use crate::rules::lifecycle::{
    Action, Backoff, Operation, ResizedInstance, RuntimeContainer, RuntimePod, Waiting,
};
use crate::rules::pod::{ephemeral_containers, uid};
use crate::rules::pod_evidence::Step;
use crate::rules::podspec::pod_limits;
use crate::shared::worker_registry::{Eviction, Signal};
use crate::volumes::VolumeError;

/// The delay after an operation's first failure; it doubles with each further one.
const RETRY_INITIAL: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The delay before a container that could not be configured or created is tried again.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a failed pull shows as `ErrImagePull` before `ImagePullBackOff`.
const ERR_IMAGE_PULL_DURATION: Duration = Duration::from_secs(3);
/// As upstream, a pod waits this long for an attachment to become free. Then it fails, so that its controller replaces it.
const ATTACH_LIMIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The reasons of a container that the runtime has not started.
const RUNTIME_FAILURES: [&str; 3] = ["ImageInspectError", "CreateContainerError", "RunContainerError"];

pub(super) enum Outcome {
    DevicesAllocated(Result<(), AdmissionError>),
    /// The node does not admit the pod.
    Rejected {
        reason: &'static str,
        message: &'static str,
    },
    /// With the time at which the volumes must be refreshed.
    Volumes(anyhow::Result<Option<Timestamp>>),
    Started {
        restart_backoff: Backoff,
        result: Result<(), Waiting>,
    },
    Resized(anyhow::Result<AppliedResize>),
    SandboxesStopped {
        ids: Vec<String>,
        result: anyhow::Result<()>,
    },
    /// The pod's ResourceClaims could not be prepared, so no sandbox was created.
    ClaimsFailed(anyhow::Error),
    /// Of an operation that only succeeds or fails.
    Plain(anyhow::Result<()>),
}

pub(super) type JoinedOperation = Result<(Id, Outcome), JoinError>;

#[derive(Default)]
pub(super) struct Operations {
    tasks: JoinSet<Outcome>,
    running: BTreeMap<Operation, AbortHandle>,
    failures: BTreeMap<Operation, u32>,
    /// Of the latest start of each container.
    start_guards: BTreeMap<Operation, StartGuard>,
    /// The span that new operations belong to. It ends with the last of them.
    pub span: Option<Arc<traces::Span>>,
}

impl Operations {
    /// Waits for an operation to complete; forever if there is none.
    pub async fn next(&mut self) -> JoinedOperation {
        match self.tasks.join_next_with_id().await {
            Some(done) => done,
            None => std::future::pending().await,
        }
    }

    fn start(&mut self, op: Operation, future: impl Future<Output = Outcome> + Send + 'static) {
        self.abort(&op);
        // Boxed, so that the scope is compiled once.
        let handle = self.tasks.spawn_isolated(traces::with_current(self.span.clone(), future.boxed()));
        self.running.insert(op, handle);
    }

    fn abort(&mut self, op: &Operation) {
        if let Some(handle) = self.running.remove(op) {
            handle.abort();
        }
    }

    /// The operation of a finished task, unless it was cancelled.
    fn take_finished(&mut self, id: Id) -> Option<Operation> {
        let op = self.running.iter().find(|(_, handle)| handle.id() == id).map(|(op, _)| op.clone())?;
        self.running.remove(&op);
        Some(op)
    }

    pub fn reset_failures(&mut self) {
        self.failures.clear();
    }

    fn next_retry_delay(&mut self, op: &Operation) -> Duration {
        let failures = self.failures.entry(op.clone()).or_default();
        *failures += 1;
        transport::retry::Backoff::new(RETRY_INITIAL, RETRY_MAX).delay(*failures - 1)
    }
}

fn containers_with_ids(runtime: &RuntimePod, ids: &[String]) -> Vec<RuntimeContainer> {
    runtime.containers.iter().filter(|container| ids.contains(&container.id)).cloned().collect()
}

fn start_request(
    pod: &Pod,
    runtime: &RuntimePod,
    name: String,
    sandbox: String,
    attempt: u32,
    round: u32,
    pod_ips: Vec<String>,
) -> StartRequest {
    let id_of = |name: &str| runtime.newest_instance(name).map(|container| container.id.clone());
    let ephemeral = ephemeral_containers(pod).iter().find(|ephemeral| ephemeral.name == name);
    let target = match ephemeral.and_then(|ephemeral| ephemeral.target_container_name.clone()) {
        Some(name) if !name.is_empty() => Some(TargetContainer { id: id_of(&name), name }),
        _ => None,
    };

    let sandbox_attempt = runtime.ready_sandbox().map_or(0, |active| active.attempt);
    StartRequest {
        previous: id_of(&name),
        name,
        sandbox,
        sandbox_attempt,
        attempt,
        round,
        pod_ips,
        target,
        guard: StartGuard::default(),
    }
}

impl PodWorker {
    /// Starts the task of an action, or cancels one.
    pub(super) fn start_action(&mut self, action: Action, runtime: &Arc<RuntimePod>, now: Timestamp) {
        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        if let Action::Cancel(op) = &action {
            return self.cancel_operation(op);
        }
        let Some(op) = action.op() else { return };
        tracing::debug!(pod = crate::rules::pod::full_name(&pod), %op, "starting pod operation");

        let ips = deps.node.pod_ips(&pod, runtime);
        let mut kill_deadline = None;
        match action {
            Action::Admit => self
                .operations
                .start(op.clone(), async move { Outcome::DevicesAllocated(deps.topology.admit(&pod).await) }),
            Action::PrepareVolumes => self.start_volume_setup(ips),
            Action::CreateSandbox { attempt } => self.create_sandbox(attempt),
            Action::StopSandboxes { ids } => self.start_stopping_sandboxes(ids),
            Action::Start { name, restart_count, sandbox, restart_backoff } => {
                let round = starting_round(&self.inputs(&pod, runtime, now));
                let start = start_request(&pod, runtime, name, sandbox, restart_count, round, ips);
                self.operations.start_guards.insert(op.clone(), start.guard.clone());
                self.operations.start(op.clone(), async move {
                    let result = deps.runtime_manager.start_container(&pod, &start).await;
                    Outcome::Started { restart_backoff, result }
                });
            }
            Action::Kill { name, id, grace, message, replace } => {
                kill_deadline = Some(now + grace);
                if replace {
                    self.worker_state.containers.entry(name.clone()).or_default().replaced_id =
                        Some(id.clone());
                }

                let inputs = self.inputs(&pod, runtime, now);
                let is_already_stopping = self.is_stopping(&name, &id);
                let skips_hook = awaits_restart(&inputs, &name);
                let limits = if replace { limits_before_restart(&inputs) } else { None };
                let kill = KillRequest { name, id, grace, message, is_already_stopping, skips_hook };
                self.start_kill(kill, ips, limits);
            }
            Action::PreStop { name, id, grace } => {
                kill_deadline = Some(now + grace);
                self.begin_pre_stop(name, id, grace, ips);
            }
            Action::Resize { ids, before } => {
                let resize = ResizeRequest { containers: containers_with_ids(runtime, &ids), before };
                let future = async move { deps.runtime_manager.resize(&pod, resize).await };
                self.operations.start(op.clone(), async move { Outcome::Resized(future.await) });
            }
            Action::RemoveDead { containers, sandboxes } => {
                let dead = containers_with_ids(runtime, &containers);
                self.start_plain_operation(op.clone(), async move {
                    deps.runtime_manager.remove_dead(&pod, &dead, &sandboxes).await
                });
            }
            Action::Teardown => {
                self.start_plain_operation(op.clone(), async move { deps.setup.teardown(uid(&pod)).await });
            }
            Action::Delete => {
                // The final status is written before the pod is deleted.
                let final_patch = self.status_writer.final_patch(&pod);
                let deletion = async move { deps.status.delete(&pod, final_patch.await).await };
                self.start_plain_operation(op.clone(), deletion);
            }
            Action::Cancel(_) | Action::Finish => {}
        }

        self.worker_state.in_flight.insert(op, kill_deadline);
    }

    fn is_stopping(&self, name: &str, id: &str) -> bool {
        self.worker_state.container_record(name).pre_stopped_id.as_deref() == Some(id)
            || self.worker_state.in_flight.contains_key(&Operation::Kill(name.to_owned()))
    }

    /// Stops a container, after giving the pod's cgroup the `limits` that its successor needs.
    fn start_kill(&mut self, kill: KillRequest, pod_ips: Vec<String>, limits: Option<Limits>) {
        self.worker_state.limits = limits.or(self.worker_state.limits);

        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        let ip = pod_ips.into_iter().next().unwrap_or_default();
        self.start_plain_operation(Operation::Kill(kill.name.clone()), async move {
            if let Some(limits) = limits {
                deps.runtime_manager.widen_pod_cgroup(&pod, limits).await;
            }

            // A pod that is deleted by force is gone from the API, and its disk may be taken away before the teardown.
            let refreshing = deps.setup.volumes.refresh_inventories(uid(&pod));
            let (killed, ()) =
                tokio::join!(deps.runtime_manager.kill_container(&pod, &kill, &ip), refreshing);
            killed
        });
    }

    fn begin_pre_stop(&mut self, name: String, id: String, grace: Duration, pod_ips: Vec<String>) {
        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        self.worker_state.containers.entry(name.clone()).or_default().pre_stopped_id = Some(id.clone());

        let op = Operation::Kill(name.clone());
        let kill = KillRequest {
            message: format!("Stopping container {name}"),
            name,
            id,
            grace,
            is_already_stopping: false,
            skips_hook: false,
        };
        let ip = pod_ips.into_iter().next().unwrap_or_default();
        self.start_plain_operation(op, async move {
            deps.runtime_manager.begin_termination(&pod, &kill, &ip).await;
            Ok(())
        });
    }

    fn start_stopping_sandboxes(&mut self, ids: Vec<String>) {
        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        self.operations.start(Operation::Sandbox, async move {
            let result = deps.runtime_manager.stop_sandboxes(&pod, &ids).await;
            Outcome::SandboxesStopped { ids, result }
        });
    }

    fn cancel_operation(&mut self, op: &Operation) {
        // The result of a start that has finished is still to be handled.
        let has_finished = self.operations.running.get(op).is_some_and(AbortHandle::is_finished);
        if let Some(guard) = self.operations.start_guards.get(op) {
            let may_abort = guard.cancel();
            if !may_abort || has_finished {
                return;
            }
        }

        self.operations.abort(op);
        self.worker_state.in_flight.remove(op);

        // An aborted task reports no outcome, and may have changed the runtime already.
        self.is_runtime_stale = true;
        self.signals.raise(Signal::Runtime);
    }

    fn start_plain_operation(
        &mut self,
        op: Operation,
        future: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.operations.start(op, async move { Outcome::Plain(future.await) });
    }

    fn create_sandbox(&mut self, attempt: u32) {
        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        self.operations.start(Operation::Sandbox, async move {
            if let Err(error) = deps.dra.prepare(&pod).await {
                return Outcome::ClaimsFailed(error);
            }
            match deps.runtime_manager.create_sandbox(&pod, attempt).await {
                Ok(()) => Outcome::Plain(Ok(())),
                Err(IsolationError::Rejected { reason, message }) => Outcome::Rejected { reason, message },
                Err(IsolationError::Failed(error)) => Outcome::Plain(Err(error)),
            }
        });
    }

    fn start_volume_setup(&mut self, ips: Vec<String>) {
        let deps = self.deps.clone();
        let pod = self.granted_pod.clone();
        self.refresh_volumes_at = None;
        self.has_new_volumes = false;

        // Only a resize changes the limits of a running pod, in the right order.
        let limits = *self.worker_state.limits.get_or_insert_with(|| pod_limits(&pod));
        // A refresh, which every resize causes, would race with it and could restore the old limits.
        let is_resizing =
            limits != pod_limits(&pod) || self.worker_state.in_flight.contains_key(&Operation::Resize);
        let sets_up_cgroup = !self.worker_state.volumes_ready && !is_resizing;
        let limits = sets_up_cgroup.then_some(limits);

        self.operations.start(Operation::Volumes, async move {
            Outcome::Volumes(deps.setup.prepare(&pod, &ips, limits).await)
        });
    }

    /// Refreshes volumes if that is due; otherwise returns when it will be.
    pub(super) fn refresh_volumes_if_due(
        &mut self,
        runtime: &Arc<RuntimePod>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let due = self.refresh_volumes_at?;
        // A pod is torn down before the API shows that it has finished. A refresh would mount its volumes again.
        let busy = [Operation::Volumes, Operation::Teardown]
            .iter()
            .any(|op| self.worker_state.in_flight.contains_key(op));
        if !self.worker_state.volumes_ready || self.worker_state.torn_down || busy {
            return None;
        }
        if due > now {
            return Some(due);
        }

        let ips = self.deps.node.pod_ips(&self.pod, runtime);
        self.start_volume_setup(ips);
        self.worker_state.in_flight.insert(Operation::Volumes, None);
        None
    }

    pub(super) fn handle_outcome(&mut self, done: JoinedOperation) {
        // A task that panicked counts as a failed operation.
        let (id, outcome) = done.unwrap_or_else(|error| (error.id(), Outcome::Plain(Err(error.into()))));
        let Some(op) = self.operations.take_finished(id) else { return };
        tracing::debug!(pod = crate::rules::pod::full_name(&self.pod), %op, "pod operation finished");

        self.worker_state.in_flight.remove(&op);
        // Setting up and refreshing volumes changes nothing in the runtime.
        self.is_runtime_stale |= op != Operation::Volumes;

        self.record_evidence(&op, &outcome);
        let now = self.now();
        match outcome {
            Outcome::DevicesAllocated(result) => self.handle_device_allocation(result),
            Outcome::Rejected { reason, message } => self.reject(reason, message),
            Outcome::Volumes(Ok(refresh)) => {
                self.worker_state.volumes_ready = !self.has_new_volumes;
                self.refresh_volumes_at = self.refresh_volumes_at.into_iter().chain(refresh).min();
                self.handle_success(&op);
            }
            Outcome::Volumes(Err(error)) => self.handle_volume_failure(&error, now),
            Outcome::Started { restart_backoff, result } => {
                if let Operation::Start(name) = &op {
                    self.worker_state.containers.entry(name.clone()).or_default().restart_backoff =
                        restart_backoff;
                    self.handle_start_result(name, result, now);
                }
            }
            Outcome::SandboxesStopped { ids, result: Ok(()) } => {
                self.worker_state.stopped_sandboxes.extend(ids);
                self.handle_success(&op);
            }
            Outcome::SandboxesStopped { result: Err(error), .. } => {
                let note = format!("error killing pod: failed to \"KillPodSandbox\": {error}");
                self.deps.events.pod_event(&self.pod, EventType::Warning, "FailedKillPod", note);
                self.schedule_retry(op, now);
            }
            Outcome::Resized(Ok(applied)) => {
                self.worker_state.limits = Some(applied.pod_limits);
                for ResizedContainer { name, id, resources } in applied.containers {
                    self.worker_state.containers.entry(name).or_default().resized =
                        Some(ResizedInstance { id, resources });
                }
                self.handle_success(&op);
            }
            Outcome::Resized(Err(error)) => {
                self.record_resize_error(&error.to_string());
                self.schedule_retry(op, now);
            }
            Outcome::ClaimsFailed(error) => self.handle_claims_failure(op, &error, now),
            Outcome::Plain(Ok(())) => self.handle_success(&op),
            Outcome::Plain(Err(error)) => self.handle_failure(op, &error, now),
        }
    }

    fn record_evidence(&self, op: &Operation, outcome: &Outcome) {
        if self.worker_state.terminating_since.is_some() {
            return;
        }

        let evidence = &self.deps.evidence;
        let pod = &self.granted_pod;
        match (op, outcome) {
            (_, Outcome::Volumes(Ok(_))) => evidence.forget(pod, Step::SetUp),
            (_, Outcome::Volumes(Err(error))) => {
                let cause = match error.downcast_ref() {
                    Some(VolumeError::SetUp { reason, .. }) => reason,
                    _ => error,
                };
                // Most failures here are of a missing ConfigMap or a volume's driver, which no self-test would explain.
                if cause.is::<NodeIoError>() {
                    evidence.record_failure(pod, Step::SetUp, cause, error.to_string());
                } else {
                    evidence.forget(pod, Step::SetUp);
                }
            }
            (Operation::Sandbox, Outcome::Plain(Ok(()))) => evidence.record_sandbox(pod),
            (Operation::Sandbox, Outcome::Plain(Err(error))) => {
                evidence.record_failure(pod, Step::Sandbox, error, error.to_string());
            }
            // A runtime reports a wrong command as it does its own faults, so only a self-test can tell them apart.
            (Operation::Start(name), Outcome::Started { result: Err(waiting), .. }) => {
                let earlier =
                    self.worker_state.containers.get(name).and_then(|record| record.waiting.as_ref());
                let is_new = earlier.is_none_or(|earlier| earlier.reason != waiting.reason);
                if is_new && RUNTIME_FAILURES.contains(&waiting.reason.as_str()) {
                    evidence.record_symptom();
                }
            }
            _ => {}
        }
    }

    fn handle_success(&mut self, op: &Operation) {
        self.operations.failures.remove(op);
        self.worker_state.retry_at.remove(op);

        match op {
            Operation::Teardown => {
                self.worker_state.torn_down = true;
                self.release_from_managers();
                self.torn_down.send_replace(true);
            }
            Operation::Delete => self.worker_state.deleted = true,
            _ => {}
        }
    }

    fn handle_failure(&mut self, op: Operation, error: &anyhow::Error, now: Timestamp) {
        let deps = &self.deps;
        let pod = &self.pod;
        match &op {
            Operation::Sandbox => {
                let note = format!("Failed to create pod sandbox: {error}");
                deps.events.pod_event(pod, EventType::Warning, "FailedCreatePodSandBox", note);
            }
            Operation::Kill(name) => {
                let note = format!("error killing pod: failed to \"KillContainer\" for {name:?}: {error}");
                deps.events.pod_event(pod, EventType::Warning, "FailedKillPod", note);
            }
            _ => {
                tracing::warn!(%error, pod = crate::rules::pod::full_name(pod), "failed to {op}; retrying")
            }
        }

        self.schedule_retry(op, now);
    }

    fn handle_volume_failure(&mut self, error: &anyhow::Error, now: Timestamp) {
        let is_at_limit = matches!(error.downcast_ref(), Some(VolumeError::AttachLimit { .. }));
        let has_waited = self.worker_state.started_at.is_some_and(|at| at + ATTACH_LIMIT_TIMEOUT <= now);
        let is_running = self.runtime.as_ref().is_some_and(|runtime| runtime.has_running_containers());
        if is_at_limit && has_waited && !is_running {
            return self.reject("VolumeAttachmentLimitExceeded", &error.to_string());
        }

        self.deps.events.pod_event(&self.pod, EventType::Warning, "FailedMount", error.to_string());
        let mut delay = self.operations.next_retry_delay(&Operation::Volumes);
        if matches!(error.downcast_ref(), Some(VolumeError::DataMissing { .. })) {
            delay = delay.min(START_RETRY_INTERVAL);
        }
        self.worker_state.retry_at.insert(Operation::Volumes, now + delay);

        // `lifecycle` retries only the first set-up, so a failed refresh is scheduled here.
        if self.worker_state.volumes_ready {
            self.refresh_volumes_at = Some(now + delay);
        }
    }

    fn handle_claims_failure(&mut self, op: Operation, error: &anyhow::Error, now: Timestamp) {
        let note = format!("Failed to prepare dynamic resources: {error}");
        self.deps.events.pod_event(&self.pod, EventType::Warning, "FailedPrepareDynamicResources", note);
        self.schedule_retry(op, now);
    }

    fn schedule_retry(&mut self, op: Operation, now: Timestamp) {
        let delay = self.operations.next_retry_delay(&op);
        self.worker_state.retry_at.insert(op, now + delay);
    }

    fn handle_start_result(&mut self, name: &str, result: Result<(), Waiting>, now: Timestamp) {
        let container = crate::rules::pod::find_container(&self.pod, name);
        let image = container.and_then(|container| container.image.clone()).unwrap_or_default();
        let record = self.worker_state.containers.entry(name.to_owned()).or_default();

        match result {
            Ok(()) => {
                record.waiting = None;
                record.retry_at = None;
            }
            Err(waiting) => {
                // Retries are not counted again.
                if record.waiting.is_none() {
                    self.deps.runtime_manager.user_namespaced.count_error(&self.pod);
                }

                let retry_at = match waiting.reason.as_str() {
                    "ErrImagePull" => now + ERR_IMAGE_PULL_DURATION,
                    "ImagePullBackOff" => self
                        .deps
                        .images
                        .backoff_until(&self.pod, &image)
                        .unwrap_or(now + START_RETRY_INTERVAL),
                    _ => now + START_RETRY_INTERVAL,
                };
                record.retry_at = Some(retry_at);
                record.waiting = Some(waiting);
            }
        }
    }

    /// Handles the result of device allocation. A failure rejects the pod.
    fn handle_device_allocation(&mut self, result: Result<(), AdmissionError>) {
        self.worker_state.awaits_devices = false;
        let Err(error) = result else { return };
        self.reject(error.reason(), &error.to_string());
    }

    fn reject(&mut self, reason: &'static str, message: &str) {
        self.deps.events.pod_event(&self.pod, EventType::Warning, reason, message);
        self.rejection = Some(Eviction::rejection(reason, message));
    }
}
