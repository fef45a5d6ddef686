//! Pod workers. A worker observes the runtime, lets `lifecycle` decide, starts the actions and reports the status. It
//! wakes when its pod or a referenced object changes, on PLEG and probe events, when an operation completes, and at
//! deadlines. It knows no other pod; `sync_loop` starts and stops workers.

mod operations;
mod resize;
mod sync_loop;
#[cfg(test)]
mod tests;
mod timings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use api_machinery::clock::Clock;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::sync::watch;

use self::operations::Operations;
use self::timings::PodTimings;
use crate::allocation::AllocationManager;
use crate::cpu_manager::CpuManager;
use crate::devices::{self, DeviceManager};
use crate::dra::DraManager;
use crate::events::EventRecorder;
use crate::images::ImageManager;
use crate::lifecycle::resize::{Grants, is_under_way};
use crate::lifecycle::{
    Action, Decision, Inputs, RuntimePod, WorkerState, decide, delay_terminal_phase, is_over,
    keep_terminated_states, pod_status,
};
use crate::node_info::NodeInfo;
use crate::object_cache::ObjectCache;
use crate::pod::{full_name, is_mirror, is_terminal, uid, used_volumes};
use crate::pod_setup::PodSetup;
use crate::probes::{PodProbers, ProbeManager};
use crate::runtime::{Runtime, observe};
use crate::runtime_manager::RuntimeManager;
use crate::static_pods::with_mirror;
use crate::status_manager::{PodStatusWriter, StatusManager, WriteResult};
use crate::volumes::Projector;
use crate::worker_registry::{Eviction, PodUpdate, Signal, Signals, WorkerHandle};

pub(crate) use self::sync_loop::{SyncLoop, informer};

/// The delay before a failed observation of the runtime is retried, unless an event comes first.
const OBSERVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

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
    pub containers: RuntimeManager,
    pub probes: Arc<ProbeManager>,
    pub status: StatusManager,
}

/// Drives one pod from admission to deletion.
struct PodWorker {
    deps: Arc<WorkerDeps>,
    /// The newest pod from the informer or from the responses to our own writes.
    pod: Arc<Pod>,
    /// `pod` with its granted resources.
    granted: Arc<Pod>,
    /// The granted resources; `None` until the runtime was observed.
    grants: Option<Grants>,
    /// The last pod from the informer, for detecting updates.
    viewed: Arc<Pod>,
    gone: bool,
    memory: WorkerState,
    runtime: Option<Arc<RuntimePod>>,
    /// The runtime may have changed since it was observed.
    stale: bool,
    observe_at: Option<Timestamp>,
    refresh_at: Option<Timestamp>,
    view: watch::Receiver<PodUpdate>,
    signals: Arc<Signals>,
    observed: watch::Sender<Arc<RuntimePod>>,
    torn_down: watch::Sender<bool>,
    ops: Operations,
    timings: PodTimings,
    probing: PodProbers,
    report: PodStatusWriter,
    /// The status from before a finished pod's containers were removed, until the API has it.
    final_status: Option<PodStatus>,
    /// The pod uses a volume that it did not use when its volumes were last set up.
    has_new_volumes: bool,
    /// Containers whose BackOff event was recorded.
    announced: BTreeSet<String>,
    eviction: watch::Receiver<Option<Eviction>>,
    /// The pod's rejection, if any.
    refused: Option<Eviction>,
    /// Notified when device health may have changed; only for pods that request devices.
    device_updates: Option<watch::Receiver<()>>,
}

impl PodWorker {
    fn new(deps: Arc<WorkerDeps>, view: PodUpdate) -> (Self, WorkerHandle) {
        let signals = Arc::<Signals>::default();
        let (view_sender, view_receiver) = watch::channel(view.clone());
        let (observed, observed_receiver) = watch::channel(Arc::default());
        let (evict, eviction) = watch::channel(None);
        let (torn_down_sender, torn_down) = watch::channel(false);
        let started_at = Some(deps.clock.now());
        let awaits_devices = !view.gone && devices::are_wanted(&view.pod);
        let mut memory =
            WorkerState { started_at, deleted: view.gone, awaits_devices, ..WorkerState::default() };
        resize::remember(&mut memory, view.pod.status.as_ref());
        let probing = PodProbers::new(deps.probes.clone(), signals.clone());
        deps.objects.follow(uid(&view.pod), &view.pod);
        let device_updates = awaits_devices.then(|| deps.devices.updates());
        let worker = Self {
            deps,
            pod: view.pod.clone(),
            granted: view.pod.clone(),
            grants: None,
            viewed: view.pod,
            gone: view.gone,
            memory,
            runtime: None,
            stale: true,
            observe_at: None,
            refresh_at: None,
            view: view_receiver,
            signals: signals.clone(),
            observed,
            torn_down: torn_down_sender,
            ops: Operations::default(),
            timings: PodTimings::new(),
            probing,
            report: PodStatusWriter::default(),
            final_status: None,
            has_new_volumes: false,
            announced: BTreeSet::new(),
            eviction,
            refused: None,
            device_updates,
        };
        (
            worker,
            WorkerHandle {
                view: view_sender,
                signals,
                observed: observed_receiver,
                eviction: evict,
                torn_down,
            },
        )
    }

    /// Runs until the pod is cleaned up. Dropping the future touches no container.
    async fn run(mut self) {
        loop {
            self.drain_updates();
            if self.stale {
                self.observe_runtime().await;
            }
            let mut wake = None;
            if !self.stale {
                match self.step() {
                    Step::Finished => break,
                    Step::Wait(time) => wake = time,
                }
            }
            let wake = wake.into_iter().chain(self.observe_at).chain(self.report.retry_at()).min();
            if !self.wait(wake).await {
                return;
            }
        }
        self.clean_up();
    }

    fn now(&self) -> Timestamp {
        self.deps.clock.now()
    }

    async fn observe_runtime(&mut self) {
        match observe(self.deps.runtime.as_ref(), uid(&self.pod)).await {
            Ok(seen) => {
                let seen = Arc::new(seen);
                self.memory.unreachable_sandbox = self.unreachable_sandbox(&seen);
                self.observed.send_replace(seen.clone());
                self.runtime = Some(seen);
                self.stale = false;
                self.observe_at = None;
            }
            Err(error) => {
                tracing::debug!(pod = full_name(&self.pod), %error, "failed to get the pod's state from the container runtime");
                self.observe_at = Some(self.now() + OBSERVE_RETRY_INTERVAL);
            }
        }
    }

    fn unreachable_sandbox(&self, runtime: &RuntimePod) -> Option<String> {
        let paths = &self.deps.setup.paths;
        let config_dir = crate::containerd::Layout::under(&paths.data_dir).cni_config;
        let is_outdated = |ips| crate::network::has_outdated_address(ips, &config_dir, &paths.ipam_dir());
        runtime.active().filter(|sandbox| is_outdated(&sandbox.ips)).map(|sandbox| sandbox.id.clone())
    }

    /// Decides once, and starts the actions.
    fn step(&mut self) -> Step {
        let Some(runtime) = self.runtime.clone() else { return Step::Wait(None) };
        let now = self.now();
        let evicted = self.refused.clone().or_else(|| self.eviction.borrow().clone());
        let removing = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        let ending = removing || evicted.is_some() || is_over(&self.inputs(&self.granted, &runtime, now));
        if ending && self.memory.ending_since.is_none() {
            self.memory.ending_since = Some(now);
        }
        self.grant(&runtime, ending);
        let pod = match &evicted {
            Some(eviction) => Arc::new(eviction.applied(&self.granted, now)),
            None => self.granted.clone(),
        };
        let deps = self.deps.clone();
        let pod_ips = deps.node.pod_ips(&pod, &runtime);
        self.probing.adjust(&mut self.memory, &pod, &runtime, &pod_ips, ending, now);
        if self.memory.resizing.begun && !is_under_way(&self.inputs(&pod, &runtime, now)) {
            self.resized();
        }
        let decision = decide(&self.inputs(&pod, &runtime, now));
        let status = self.status(&pod, &runtime, &decision, now);
        self.report_crash_loops(&status);
        self.timings.phase(&self.pod, status.phase.as_deref(), now);
        if !self.gone && !self.memory.deleted {
            self.report.want(&deps.status, &self.pod, status, now);
        }
        if is_terminal(&self.pod) && self.report.pending(&self.pod).is_none() {
            self.final_status = None;
        }
        for action in decision.actions {
            if !self.begin(action, &runtime, now) {
                self.timings.operations(false, ending);
                return Step::Finished;
            }
        }
        let refresh = if ending { None } else { self.refresh(&runtime, now) };
        self.timings.operations(!self.memory.in_flight.is_empty(), ending);
        Step::Wait(decision.wake.into_iter().chain(refresh).min())
    }

    /// The status to report. `pod` has its granted resources and its eviction.
    fn status(&mut self, pod: &Pod, runtime: &RuntimePod, decision: &Decision, now: Timestamp) -> PodStatus {
        let inputs = self.inputs(pod, runtime, now);
        let mut status = self.final_status.clone().unwrap_or_else(|| pod_status(&inputs));
        let may_run = inputs.may_have_running_containers();
        let removes_containers =
            decision.actions.iter().any(|action| matches!(action, Action::Collect { .. }));
        if removes_containers && is_terminal(pod) {
            // Disk space is freed even while the API server is down, and the exit codes go with the containers.
            self.final_status = Some(status.clone());
        }
        if self.device_updates.is_some() {
            self.deps.devices.set_health_status(uid(pod), &mut status);
        }
        if may_run {
            delay_terminal_phase(&self.pod, &mut status);
        }
        self.deps.dra.delay_terminal_phase(&self.pod, &mut status);
        keep_terminated_states(&self.pod, &mut status);
        status
    }

    fn inputs<'a>(&'a self, pod: &'a Pod, runtime: &'a RuntimePod, now: Timestamp) -> Inputs<'a> {
        Inputs { pod, gone: self.gone, runtime, memory: &self.memory, node: &self.deps.node.facts, now }
    }

    /// Records one BackOff event per container instance in CrashLoopBackOff.
    fn report_crash_loops(&mut self, status: &PodStatus) {
        let init = status.init_container_statuses.iter().flatten();
        let mut held = BTreeSet::new();
        for found in init.chain(status.container_statuses.iter().flatten()) {
            let waiting = found.state.as_ref().and_then(|state| state.waiting.as_ref());
            let reason = waiting.and_then(|waiting| waiting.reason.as_deref());
            let Some(id) = found.container_id.as_ref().filter(|_| reason == Some("CrashLoopBackOff")) else {
                continue;
            };
            held.insert(id.clone());
            if !self.announced.contains(id) {
                let pod = full_name(&self.pod);
                let note = format!("Back-off restarting failed container {} in pod {pod}", found.name);
                self.deps.events.container_event(&self.pod, &found.name, EventType::Warning, "BackOff", note);
            }
        }
        self.announced = held;
    }

    /// Returns false when the kubelet shuts down.
    async fn wait(&mut self, wake: Option<Timestamp>) -> bool {
        let now = self.now();
        let left = wake.map(|wake| Duration::try_from(wake.duration_since(now)).unwrap_or(Duration::ZERO));
        let alarm = async {
            match left {
                // Timers may be a little early by the wall clock; deciding a moment too soon would spin.
                Some(left) => tokio::time::sleep(left + Duration::from_millis(1)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = self.view.changed() => if changed.is_err() {
                return false;
            },
            () = self.signals.raised() => {}
            done = self.ops.next() => self.complete(done),
            response = self.report.completed() => self.reported(response),
            () = raised(&mut self.device_updates) => {}
            () = alarm => if self.observe_at.is_some_and(|time| time <= self.now()) {
                self.stale = true;
            },
        }
        true
    }

    /// Applies the updates and signals since the last decision.
    fn drain_updates(&mut self) {
        let view = self.view.borrow_and_update().clone();
        if !Arc::ptr_eq(&view.pod, &self.viewed) {
            self.viewed = view.pod.clone();
            self.update_pod(view.pod);
        }
        if view.gone && !self.gone {
            self.gone = true;
            self.memory.deleted = true;
        }
        for signal in self.signals.take() {
            match signal {
                Signal::Runtime => self.stale = true,
                Signal::RuntimeRecovered => {
                    self.stale = true;
                    self.reset_backoff();
                }
                Signal::ObjectChanged => {
                    self.refresh_at = Some(self.now());
                    self.reset_backoff();
                }
                Signal::ReclaimDisk => self.memory.reclaims_disk = is_terminal(&self.pod),
                Signal::Probes | Signal::Allocation | Signal::Evicted => {}
            }
        }
        self.probing.apply_results(&mut self.memory, &self.pod);
    }

    /// Adopts a version of the pod, unless it is older than the current one.
    fn update_pod(&mut self, pod: Arc<Pod>) {
        if uid(&pod) != uid(&self.pod) || version(&pod) < version(&self.pod) {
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
            self.refresh_at = Some(self.now());
        }
        if used_volumes(&pod).count() > used_volumes(&self.pod).count() {
            // An ephemeral container mounts a volume that no other container does.
            self.has_new_volumes = true;
            self.memory.volumes_ready = false;
        }
        self.pod = pod;
        self.deps.objects.follow(uid(&self.pod), &self.pod);
    }

    /// Allows immediate retries, because the cause of the failures may have changed.
    fn reset_backoff(&mut self) {
        self.ops.reset_failures();
        self.memory.retry_at.clear();
        for memory in self.memory.containers.values_mut() {
            // The image manager has its own pull backoff.
            memory.retry_at = None;
        }
    }

    fn reported(&mut self, response: WriteResult) {
        match response {
            // If the informer was faster, its copy is shared instead of keeping a second one.
            WriteResult::Written(pod)
                if pod.metadata.resource_version == self.pod.metadata.resource_version => {}
            WriteResult::Written(pod) => self.update_pod(Arc::new(*pod)),
            WriteResult::Failed(error) => {
                tracing::warn!(pod = full_name(&self.pod), %error, "failed to update the pod status");
                self.report.retry_after(self.now());
            }
            WriteResult::Gone => {}
        }
    }

    /// Removes the pod's directories, and what managers keep for it.
    fn clean_up(&self) {
        let uid = uid(&self.pod);
        self.deps.objects.forget(uid);
        self.deps.projector.forget(uid);
        self.probing.forget(uid);
        self.deps.allocations.release(uid);
        self.deps.devices.release(uid);
        self.deps.cpus.release(uid);
        self.deps.setup.remove_directories(&self.pod);
    }
}

/// Waits for a notification; forever if there is no receiver.
async fn raised(news: &mut Option<watch::Receiver<()>>) {
    let Some(news) = news else { return std::future::pending().await };
    if news.changed().await.is_err() {
        std::future::pending().await
    }
}

enum Step {
    Finished,
    Wait(Option<Timestamp>),
}

/// The resourceVersion as a number. A non-numeric one counts as newest, and a missing one as oldest.
fn version(pod: &Pod) -> u64 {
    let version = pod.metadata.resource_version.as_deref();
    version.map_or(0, |version| version.parse().unwrap_or(u64::MAX))
}
