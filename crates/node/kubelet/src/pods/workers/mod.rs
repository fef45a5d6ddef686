//! Pod workers. A worker observes the runtime, lets `lifecycle` decide, starts the actions and reports the status. It
//! wakes when its pod or a referenced object changes, on PLEG and probe events, when an operation completes, and at
//! deadlines. It knows no other pod; `sync_loop` starts and stops workers.

mod exits;
mod oom_kills;
mod operations;
mod resize;
mod sync_loop;
#[cfg(test)]
mod tests;
mod timings;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use api_machinery::clock::Clock;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::sync::watch;
use traces::{Span, Tracer};

use self::operations::Operations;
use self::timings::PodTimings;
use crate::containers::host_shutdown::{Hold, fail_interrupted_containers};
use crate::containers::pod_bridge::CutOffSandboxes;
use crate::containers::probes::{PodProbers, ProbeManager};
use crate::containers::runtime_manager::RuntimeManager;
use crate::images::ImageManager;
use crate::node::last_day::LastDay;
use crate::pods::setup::PodSetup;
use crate::pods::static_pods::with_mirror;
use crate::pods::status_manager::{PodStatusWriter, StatusManager, WriteResult};
use crate::resources::allocation::AllocationManager;
use crate::resources::cpu_manager::CpuManager;
use crate::resources::devices::{self, DeviceManager};
use crate::resources::dra::DraManager;
use crate::resources::topology_manager::TopologyManager;
use crate::rules::lifecycle::resize::{Grants, is_resize_in_progress};
use crate::rules::lifecycle::{
    Action, Decision, Inputs, RuntimePod, WorkerState, decide, delay_terminal_phase, has_finished,
    keep_terminated_states, pod_status,
};
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::{full_name, is_mirror, is_terminal, spec, uid, used_volumes};
use crate::rules::pod_evidence::{self, PodEvidence};
use crate::shared::events::EventRecorder;
use crate::shared::object_cache::ObjectCache;
use crate::shared::runtime::{Runtime, observe_pod};
use crate::shared::worker_registry::{Eviction, PodUpdate, Signal, Signals, WorkerHandle};
use crate::volumes::Projector;

pub(crate) use self::sync_loop::{NodeConditions, SyncLoop, informer};

/// The delay before a failed observation of the runtime is retried, unless an event comes first.
const OBSERVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A replacement that takes longer is reported, so that Services stop sending traffic to the pod.
const QUIET_REPLACEMENT_TIME: Duration = Duration::from_secs(1);

/// The managers that pod workers drive. Nothing outside this module reads it.
pub(crate) struct WorkerDeps {
    pub clock: Clock,
    pub runtime: Arc<dyn Runtime>,
    pub events: EventRecorder,
    pub node: Arc<NodeInfo>,
    pub objects: Arc<ObjectCache>,
    pub projector: Arc<Projector>,
    pub allocations: AllocationManager,
    pub cpus: Arc<CpuManager>,
    pub devices: Arc<DeviceManager>,
    pub dra: Arc<DraManager>,
    pub images: Arc<ImageManager>,
    pub setup: PodSetup,
    pub runtime_manager: RuntimeManager,
    pub probes: Arc<ProbeManager>,
    pub status: StatusManager,
    pub topology: TopologyManager,
    pub tracer: Option<Arc<Tracer>>,
    pub evidence: PodEvidence,
    pub last_day: Arc<LastDay>,
    pub cut_off_sandboxes: CutOffSandboxes,
}

/// Drives one pod from admission to deletion.
struct PodWorker {
    deps: Arc<WorkerDeps>,
    /// The newest pod from the informer or from the responses to our own writes.
    pod: Arc<Pod>,
    /// `pod` with its granted resources.
    granted_pod: Arc<Pod>,
    /// The granted resources; `None` until the runtime was observed.
    grants: Option<Grants>,
    /// The last pod from the informer, for detecting updates.
    informer_pod: Arc<Pod>,
    gone: bool,
    worker_state: WorkerState,
    runtime: Option<Arc<RuntimePod>>,
    /// The runtime may have changed since it was observed.
    is_runtime_stale: bool,
    observe_at: Option<Timestamp>,
    refresh_volumes_at: Option<Timestamp>,
    updates: watch::Receiver<PodUpdate>,
    signals: Arc<Signals>,
    observed: watch::Sender<Arc<RuntimePod>>,
    torn_down: watch::Sender<bool>,
    operations: Operations,
    timings: PodTimings,
    probers: PodProbers,
    status_writer: PodStatusWriter,
    /// The status from before a finished pod's containers were removed, until the API has it.
    final_status: Option<PodStatus>,
    /// The pod uses a volume that it did not use when its volumes were last set up.
    has_new_volumes: bool,
    /// Containers whose BackOff event was recorded.
    reported_backoffs: BTreeSet<String>,
    /// The IDs of the containers whose exits were recorded, and when.
    recorded_exits: Vec<(String, Timestamp)>,
    /// The IDs of the containers that were killed while the pod kept running, and why.
    kills: Vec<(String, exits::Cause)>,
    eviction: watch::Receiver<Option<Eviction>>,
    /// The pod's rejection, if any.
    rejection: Option<Eviction>,
    /// Notified when device health may have changed; only for pods that request devices.
    device_updates: Option<watch::Receiver<()>>,
    /// The same for pods with ResourceClaims.
    claim_updates: Option<watch::Receiver<()>>,
}

impl PodWorker {
    fn new(deps: Arc<WorkerDeps>, update: PodUpdate) -> (Self, WorkerHandle) {
        let signals = Arc::<Signals>::default();
        let (update_sender, update_receiver) = watch::channel(update.clone());
        let (observed, observed_receiver) = watch::channel(Arc::default());
        let (eviction_sender, eviction) = watch::channel(None);
        let (torn_down_sender, torn_down) = watch::channel(false);

        let started_at = Some(deps.clock.now());
        let awaits_devices = !update.gone
            && (devices::are_requested(&update.pod) || deps.topology.allocates_cpus_of(&update.pod));
        let mut worker_state =
            WorkerState { started_at, deleted: update.gone, awaits_devices, ..WorkerState::default() };
        resize::restore_actual_resources(&mut worker_state, update.pod.status.as_ref());

        let probers = PodProbers::new(deps.probes.clone(), signals.clone());
        if !is_terminal(&update.pod) {
            deps.objects.register_pod(uid(&update.pod), &update.pod);
        }
        let device_updates = awaits_devices.then(|| deps.devices.updates());
        let claim_updates =
            spec(&update.pod).resource_claims.is_some().then(|| deps.dra.plugins.health_updates());

        let worker = Self {
            deps,
            pod: update.pod.clone(),
            granted_pod: update.pod.clone(),
            grants: None,
            informer_pod: update.pod,
            gone: update.gone,
            worker_state,
            runtime: None,
            is_runtime_stale: true,
            observe_at: None,
            refresh_volumes_at: None,
            updates: update_receiver,
            signals: signals.clone(),
            observed,
            torn_down: torn_down_sender,
            operations: Operations::default(),
            timings: PodTimings::new(),
            probers,
            status_writer: PodStatusWriter::default(),
            final_status: None,
            has_new_volumes: false,
            reported_backoffs: BTreeSet::new(),
            recorded_exits: Vec::new(),
            kills: Vec::new(),
            eviction,
            rejection: None,
            device_updates,
            claim_updates,
        };
        let handle = WorkerHandle {
            updates: update_sender,
            signals,
            observed: observed_receiver,
            eviction: eviction_sender,
            torn_down,
        };
        (worker, handle)
    }

    /// Runs until the pod is cleaned up. Dropping the future touches no container.
    /// Corresponds to upstream's `podWorkerLoop`.
    async fn run(mut self) {
        loop {
            self.drain_updates();
            if self.is_runtime_stale {
                self.observe_runtime().await;
            }

            let mut wake = None;
            // A decision on an outdated view of the runtime could start a container twice.
            if !self.is_runtime_stale {
                match self.sync_once() {
                    Step::Finished => break,
                    Step::Wait(time) => wake = time,
                }
            }

            let wake = wake.into_iter().chain(self.observe_at).chain(self.status_writer.retry_at()).min();
            if self.wait_for_wakeup(wake).await.is_break() {
                return;
            }
        }

        self.release_from_managers();
        self.deps.evidence.forget_pod(&self.pod);
        self.deps.setup.remove_directories(&self.pod);
    }

    fn now(&self) -> Timestamp {
        self.deps.clock.now()
    }

    async fn observe_runtime(&mut self) {
        match observe_pod(self.deps.runtime.as_ref(), uid(&self.pod)).await {
            Ok(mut runtime_pod) => {
                fail_interrupted_containers(&self.deps.setup.paths.pod_dir(uid(&self.pod)), &mut runtime_pod);
                if let Some(before) = &self.runtime {
                    crate::containers::runtime_manager::count_container_exits(
                        &self.pod,
                        before,
                        &runtime_pod,
                    );
                }

                self.report_oom_kills(&runtime_pod);
                self.record_failures(&runtime_pod);

                // A request that timed out may have succeeded.
                if runtime_pod.ready_sandbox().is_some() {
                    self.deps.evidence.forget(&self.pod, pod_evidence::Step::Sandbox);
                }

                let runtime_pod = Arc::new(runtime_pod);
                self.worker_state.unreachable_sandbox = self.unreachable_sandbox(&runtime_pod);
                self.observed.send_replace(runtime_pod.clone());
                self.runtime = Some(runtime_pod);
                self.is_runtime_stale = false;
                self.observe_at = None;
            }
            Err(error) => {
                tracing::debug!(pod = full_name(&self.pod), %error, "failed to get the pod's state from the container runtime");
                self.observe_at = Some(self.now() + OBSERVE_RETRY_INTERVAL);
            }
        }
    }

    fn unreachable_sandbox(&self, runtime: &RuntimePod) -> Option<String> {
        let sandbox = runtime.ready_sandbox()?;
        let paths = &self.deps.setup.paths;
        let config_dir = node_files::paths::cni_config_dir_in(&paths.data_dir);
        let is_outdated =
            host_setup::cni_config::has_outdated_address(&sandbox.ips, &config_dir, &paths.ipam_dir());
        let is_cut_off = self.deps.cut_off_sandboxes.lock().contains(&sandbox.id);
        (is_outdated || is_cut_off).then(|| sandbox.id.clone())
    }

    /// Decides once, and starts the actions.
    fn sync_once(&mut self) -> Step {
        let Some(runtime) = self.runtime.clone() else { return Step::Wait(None) };
        let now = self.now();

        let eviction_in_force = self.rejection.clone().or_else(|| self.eviction.borrow().clone());
        let is_being_removed = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        let terminating = is_being_removed
            || eviction_in_force.is_some()
            || has_finished(&self.inputs(&self.granted_pod, &runtime, now));
        if terminating && self.worker_state.terminating_since.is_none() {
            self.worker_state.terminating_since = Some(now);
            self.deps.evidence.forget_pod(&self.pod);
        }

        self.update_grants(&runtime, terminating);
        let pod = match &eviction_in_force {
            Some(eviction) => Arc::new(eviction.apply_to(&self.granted_pod, now)),
            None => self.granted_pod.clone(),
        };

        let deps = self.deps.clone();
        let pod_ips = deps.node.pod_ips(&pod, &runtime);
        self.probers.sync_probers(&mut self.worker_state, &pod, &runtime, &pod_ips, terminating, now);
        if self.worker_state.resizing.in_progress && !is_resize_in_progress(&self.inputs(&pod, &runtime, now))
        {
            self.complete_resize();
        }

        let decision = decide(&self.inputs(&pod, &runtime, now));
        let status = self.status_to_report(&pod, &runtime, &decision, now);
        self.report_crash_loops(&status);
        self.timings.record_phase(&self.pod, status.phase.as_deref(), now);

        let quiet_until = if terminating { None } else { self.quiet_replacement_deadline(&runtime, now) };
        if !self.gone && !self.worker_state.deleted && quiet_until.is_none() {
            self.status_writer.set_desired(&deps.status, &self.pod, status, now);
        }
        if is_terminal(&self.pod) && self.status_writer.pending_patch(&self.pod).is_none() {
            self.final_status = None;
        }

        if !decision.actions.is_empty() && Hold::is_taken(&deps.setup.paths.data_dir) {
            return Step::Wait(Some(now + OBSERVE_RETRY_INTERVAL));
        }

        self.operations.span = self.sample_sync(&decision);
        for action in decision.actions {
            if action == Action::Finish {
                self.timings.record_operations(false, terminating);
                return Step::Finished;
            }
            self.record_action(&action, &runtime);
            self.start_action(action, &runtime, now);
        }
        self.operations.span = None;

        let refresh = if terminating { None } else { self.refresh_volumes_if_due(&runtime, now) };
        self.timings.record_operations(!self.worker_state.in_flight.is_empty(), terminating);
        Step::Wait(decision.wake.into_iter().chain(refresh).chain(quiet_until).min())
    }

    /// The span of a decision that has actions, with the name of upstream's step.
    fn sample_sync(&self, decision: &Decision) -> Option<Arc<Span>> {
        let name = match decision.actions.first()? {
            _ if self.worker_state.terminating_since.is_none() => "syncPod",
            Action::Teardown | Action::Delete | Action::RemoveDead { .. } | Action::Finish => {
                "syncTerminatedPod"
            }
            _ => "syncTerminatingPod",
        };
        let span = self.deps.tracer.as_ref()?.sample_operation(name)?;

        let namespace = crate::rules::pod::namespace(&self.pod);
        let pod_name = crate::rules::pod::name(&self.pod);
        span.set_text("k8s.pod", &format!("{namespace}/{pod_name}"));
        span.set_text("k8s.pod.name", pod_name);
        span.set_text("k8s.pod.uid", uid(&self.pod));
        span.set_text("k8s.namespace.name", namespace);
        Some(Arc::new(span))
    }

    /// Until when no status is reported, because a container that the kubelet stopped is about to be replaced. Upstream
    /// reports none between the two, so a pod stays Ready through a change of its image.
    fn quiet_replacement_deadline(&self, runtime: &RuntimePod, now: Timestamp) -> Option<Timestamp> {
        let awaiting_successor = runtime.containers.iter().filter(|container| {
            let successor =
                runtime.newest_instance(&container.name).filter(|newest| newest.id != container.id);
            self.worker_state.is_replaced(container)
                && successor.is_none_or(|successor| successor.started_at.is_none())
        });
        let exited_at =
            awaiting_successor.filter_map(|container| container.finished_at).filter(|at| *at <= now).max()?;

        let deadline = exited_at + QUIET_REPLACEMENT_TIME;
        (deadline > now).then_some(deadline)
    }

    /// The status to report. `pod` has its granted resources and its eviction.
    fn status_to_report(
        &mut self,
        pod: &Pod,
        runtime: &RuntimePod,
        decision: &Decision,
        now: Timestamp,
    ) -> PodStatus {
        let inputs = self.inputs(pod, runtime, now);
        let mut status = self.final_status.clone().unwrap_or_else(|| pod_status(&inputs));
        let may_run = inputs.may_have_running_containers();
        let removes_containers =
            decision.actions.iter().any(|action| matches!(action, Action::RemoveDead { .. }));
        if removes_containers && is_terminal(pod) {
            // Disk space is freed even while the API server is down, and the exit codes go with the containers.
            self.final_status = Some(status.clone());
        }

        if self.device_updates.is_some() {
            self.deps.devices.set_health_status(uid(pod), &mut status);
        }
        if self.claim_updates.is_some() {
            self.deps.dra.set_health_status(pod, &mut status);
        }

        if may_run {
            delay_terminal_phase(&self.pod, &mut status);
        }
        self.deps.dra.delay_terminal_phase(&self.pod, &mut status);
        keep_terminated_states(&self.pod, &mut status);
        status
    }

    fn inputs<'a>(&'a self, pod: &'a Pod, runtime: &'a RuntimePod, now: Timestamp) -> Inputs<'a> {
        Inputs {
            pod,
            gone: self.gone,
            runtime,
            worker_state: &self.worker_state,
            node: &self.deps.node.facts,
            now,
        }
    }

    /// Records one BackOff event per container instance in CrashLoopBackOff.
    fn report_crash_loops(&mut self, status: &PodStatus) {
        let init = status.init_container_statuses.iter().flatten();
        let mut backing_off = BTreeSet::new();
        for container in init.chain(status.container_statuses.iter().flatten()) {
            let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
            let reason = waiting.and_then(|waiting| waiting.reason.as_deref());
            if reason != Some("CrashLoopBackOff") {
                continue;
            }
            let Some(id) = &container.container_id else { continue };

            backing_off.insert(id.clone());
            if !self.reported_backoffs.contains(id) {
                let pod = full_name(&self.pod);
                let note = format!("Back-off restarting failed container {} in pod {pod}", container.name);
                self.deps.events.container_event(
                    &self.pod,
                    &container.name,
                    EventType::Warning,
                    "BackOff",
                    note,
                );
            }
        }

        self.reported_backoffs = backing_off;
    }

    /// Breaks when the kubelet shuts down.
    async fn wait_for_wakeup(&mut self, wake: Option<Timestamp>) -> ControlFlow<()> {
        let now = self.now();
        let remaining =
            wake.map(|wake| Duration::try_from(wake.duration_since(now)).unwrap_or(Duration::ZERO));
        let timer = async {
            match remaining {
                // Timers may be a little early by the wall clock; deciding a moment too soon would spin.
                Some(remaining) => tokio::time::sleep(remaining + Duration::from_millis(1)).await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            changed = self.updates.changed() => if changed.is_err() {
                return ControlFlow::Break(());
            },
            () = self.signals.raised() => {}
            done = self.operations.next() => self.handle_outcome(done),
            response = self.status_writer.completed() => self.handle_status_write(response),
            () = wait_for_notification(&mut self.device_updates) => {}
            () = wait_for_notification(&mut self.claim_updates) => {}
            () = timer => if self.observe_at.is_some_and(|time| time <= self.now()) {
                self.is_runtime_stale = true;
            },
        }
        ControlFlow::Continue(())
    }

    /// Applies the updates and signals since the last decision.
    fn drain_updates(&mut self) {
        let update = self.updates.borrow_and_update().clone();
        if !Arc::ptr_eq(&update.pod, &self.informer_pod) {
            self.informer_pod = update.pod.clone();
            self.update_pod(update.pod);
        }
        if update.gone && !self.gone {
            self.gone = true;
            self.worker_state.deleted = true;
        }

        for signal in self.signals.take() {
            match signal {
                Signal::Runtime => self.is_runtime_stale = true,
                Signal::RuntimeRecovered => {
                    self.is_runtime_stale = true;
                    self.reset_backoff();
                }
                Signal::ObjectChanged => {
                    self.refresh_volumes_at = Some(self.now());
                    self.reset_backoff();
                }
                Signal::ClockStepped => self.discard_deadlines(),
                Signal::ReclaimDisk => self.worker_state.reclaims_disk = is_terminal(&self.pod),
                Signal::Probes | Signal::Allocation | Signal::Evicted => {}
            }
        }

        self.probers.apply_results(&mut self.worker_state, &self.pod);
    }

    /// Adopts a version of the pod, unless it is older than the current one.
    fn update_pod(&mut self, pod: Arc<Pod>) {
        if uid(&pod) != uid(&self.pod) || resource_version(&pod) < resource_version(&self.pod) {
            return;
        }
        let pod = if is_mirror(&pod) { Arc::new(with_mirror(&self.pod, &pod)) } else { pod };

        if pod.metadata.generation != self.pod.metadata.generation {
            self.reset_backoff();
        }
        let old = &self.pod.metadata;
        let new = &pod.metadata;
        if old.labels != new.labels || old.annotations != new.annotations {
            // Downward API volumes show them.
            self.refresh_volumes_at = Some(self.now());
        }
        if used_volumes(&pod).count() > used_volumes(&self.pod).count() {
            // An ephemeral container mounts a volume that no other container does.
            self.has_new_volumes = true;
            self.worker_state.volumes_ready = false;
        }

        self.pod = pod;
        if !self.worker_state.torn_down && !is_terminal(&self.pod) {
            self.deps.objects.register_pod(uid(&self.pod), &self.pod);
        }
    }

    /// After a step of the clock, what was due in seconds may seem to be days away.
    fn discard_deadlines(&mut self) {
        let now = self.now();
        self.refresh_volumes_at = Some(now);
        self.reset_backoff();
        self.worker_state.terminating_since = self.worker_state.terminating_since.map(|since| since.min(now));
        if self.status_writer.retry_at().is_some() {
            self.status_writer.retry_after(now);
        }
    }

    /// Allows immediate retries, because the cause of the failures may have changed.
    fn reset_backoff(&mut self) {
        self.operations.reset_failures();
        self.worker_state.retry_at.clear();
        for record in self.worker_state.containers.values_mut() {
            // The image manager has its own pull backoff.
            record.retry_at = None;
        }
    }

    fn handle_status_write(&mut self, response: WriteResult) {
        match response {
            // If the informer was faster, its copy is shared instead of keeping a second one.
            WriteResult::Written(pod)
                if pod.metadata.resource_version == self.pod.metadata.resource_version => {}
            WriteResult::Written(pod) => self.update_pod(Arc::new(*pod)),
            WriteResult::Failed(error) => {
                tracing::warn!(pod = full_name(&self.pod), %error, "failed to update the pod status");
                self.status_writer.retry_after(self.now());
            }
            WriteResult::Gone => {}
        }
    }

    /// Releases what managers keep for the pod, as upstream's `SyncTerminatedPod` does. A finished pod may stay for months.
    fn release_from_managers(&self) {
        let uid = uid(&self.pod);
        self.deps.objects.unregister_pod(uid);
        self.deps.projector.forget(uid);
        self.probers.forget(uid);
        self.deps.allocations.release(uid);
        self.deps.devices.release(uid);
        self.deps.cpus.release(uid);
    }
}

/// Waits for a notification; forever if there is no receiver.
async fn wait_for_notification(receiver: &mut Option<watch::Receiver<()>>) {
    let Some(receiver) = receiver else { return std::future::pending().await };
    if receiver.changed().await.is_err() {
        std::future::pending().await
    }
}

enum Step {
    Finished,
    Wait(Option<Timestamp>),
}

/// The resourceVersion as a number. A non-numeric one counts as newest, and a missing one as oldest.
fn resource_version(pod: &Pod) -> u64 {
    let version = pod.metadata.resource_version.as_deref();
    version.map_or(0, |version| version.parse().unwrap_or(u64::MAX))
}
