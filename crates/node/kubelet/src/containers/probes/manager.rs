//! The probe manager: starts and stops the probers of a pod's containers, and passes their results to its worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, ContainerStatus, Pod, Probe as ProbeSpec};
use offload::Mutex;
use small_code::SpawnBoxedInSet;
use tokio::task::{AbortHandle, JoinSet};

use super::{Outcome, ProbeCounts, ProbeLabels, Prober, Target, Verdict};
use crate::rules::lifecycle::{ProbeKind, ProbeResults, RuntimeContainer, RuntimePod, State, WorkerState};
use crate::rules::pod::{is_sidecar, spec, uid};
use crate::rules::pod_evidence::PodEvidence;
use crate::shared::events::EventRecorder;
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::{Signal, Signals};
use crate::volumes::pod_pauses::PodPauser;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ProberKey {
    container_name: String,
    kind: ProbeKind,
    container_id: String,
}

/// A probe that should be running.
struct DesiredProbe<'a> {
    container: &'a ContainerSpec,
    probe: &'a ProbeSpec,
    instance: &'a RuntimeContainer,
}

/// A prober's unread results. Newer ones replace older ones.
#[derive(Default)]
struct ProbeUpdate {
    verdict: Option<Verdict>,
    outcome: Option<Outcome>,
}

type PendingUpdates = Arc<Mutex<BTreeMap<ProberKey, ProbeUpdate>>>;

pub(crate) struct ProbeManager {
    pub runtime: Arc<dyn Runtime>,
    pub events: EventRecorder,
    pub entropy: Entropy,
    pub counts: ProbeCounts,
    pub evidence: PodEvidence,
    pub pauser: PodPauser,
    /// The origin of the ticks that network probes share.
    pub epoch: tokio::time::Instant,
}

pub(crate) struct PodProbers {
    manager: Arc<ProbeManager>,
    signals: Arc<Signals>,
    pending: PendingUpdates,
    tasks: JoinSet<()>,
    running: BTreeMap<ProberKey, AbortHandle>,
    /// The first pass finds the containers that ran before this kubelet. Only their probes are spread out.
    is_first_pass: bool,
}

impl PodProbers {
    pub fn new(manager: Arc<ProbeManager>, signals: Arc<Signals>) -> Self {
        Self {
            manager,
            signals,
            pending: PendingUpdates::default(),
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            is_first_pass: true,
        }
    }

    /// Starts and stops probers as containers come and go.
    pub fn sync_probers(
        &mut self,
        worker_state: &mut WorkerState,
        pod: &Pod,
        runtime: &RuntimePod,
        pod_ips: &[String],
        terminating: bool,
        now: Timestamp,
    ) {
        // A `JoinSet` keeps finished tasks until they are joined.
        while self.tasks.try_join_next().is_some() {}

        let mut desired_probes = BTreeMap::new();
        let sidecars = spec(pod).init_containers.iter().flatten().filter(|container| is_sidecar(container));
        for container in sidecars.chain(&spec(pod).containers) {
            let Some(instance) = runtime.newest_instance(&container.name) else { continue };
            if instance.state != State::Running || worker_state.is_starting(&container.name) {
                continue;
            }

            let started = results_for_instance(worker_state, pod, container, instance).started;
            for (kind, probe) in probes_to_run(container, started, terminating) {
                let key = ProberKey {
                    container_name: container.name.clone(),
                    kind,
                    container_id: instance.id.clone(),
                };
                desired_probes.insert(key, DesiredProbe { container, probe, instance });
            }
        }

        self.running.retain(|key, handle| {
            let keep = desired_probes.contains_key(key);
            if !keep {
                handle.abort();
            }
            keep
        });

        let ip = pod_ips.first().map_or("", String::as_str);
        for (key, desired) in desired_probes {
            if !self.running.contains_key(&key) {
                self.start_prober(key, desired, pod, ip, now);
            }
        }
        self.is_first_pass = false;
    }

    fn start_prober(
        &mut self,
        key: ProberKey,
        desired: DesiredProbe<'_>,
        pod: &Pod,
        ip: &str,
        now: Timestamp,
    ) {
        let DesiredProbe { container, probe, instance } = desired;
        let started_at = instance.started_at.unwrap_or(now);
        // A probe reads the ports, or the variables of its command.
        let env = if probe.exec.is_some() { container.env.clone() } else { None };
        let prober = Prober {
            kind: key.kind,
            container: Box::new(ContainerSpec {
                ports: container.ports.clone(),
                env,
                ..ContainerSpec::default()
            }),
            spec: Box::new(probe.clone()),
            epoch: self.manager.epoch,
            target: Target { container_id: instance.id.clone(), pod_ip: ip.to_owned() },
            age: Duration::try_from(now.duration_since(started_at)).unwrap_or(Duration::ZERO),
            jitter: if self.is_first_pass { self.manager.entropy.unit_f64() } else { 0.0 },
            counts: self.manager.counts.clone(),
            labels: ProbeLabels::new(pod, &container.name, probe_type(key.kind)),
            pauser: self.manager.pauser.clone(),
            pod_uid: uid(pod).to_owned(),
        };

        let pending = self.pending.clone();
        let signals = self.signals.clone();
        let prober_key = key.clone();
        let runtime = self.manager.runtime.clone();
        let report = move |_, verdict: Option<Verdict>, outcome: Option<Outcome>| {
            let mut pending = pending.lock();
            let update = pending.entry(prober_key.clone()).or_default();
            update.verdict = verdict.or(update.verdict);
            update.outcome = outcome.or(update.outcome.take());
            signals.raise(Signal::Probes);
        };

        let handle = self.tasks.spawn_boxed(async move { prober.run(runtime.as_ref(), report).await });
        self.running.insert(key, handle);
    }

    pub fn forget(&self, uid: &str) {
        self.manager.counts.forget(uid);
        self.manager.pauser.forget(uid);
    }

    /// Applies the probers' results, and records events for failures.
    pub fn apply_results(&mut self, worker_state: &mut WorkerState, pod: &Pod) {
        let updates = std::mem::take(&mut *self.pending.lock());
        for (ProberKey { container_name: name, kind, container_id }, update) in updates {
            let Some(record) = worker_state.containers.get_mut(&name) else { continue };
            let Some(results) = &mut record.probe_results else { continue };
            if results.id != container_id {
                continue;
            }

            if let Some(outcome) = update.outcome {
                self.record_event(pod, &name, kind, outcome);
            }

            // The pod network may be what has failed.
            let was_passing = kind != ProbeKind::Readiness || results.ready;
            if update.verdict == Some(Verdict::Failure)
                && was_passing
                && worker_state.terminating_since.is_none()
            {
                self.manager.evidence.record_symptom();
            }

            match (kind, update.verdict) {
                (_, None) | (ProbeKind::Liveness, Some(Verdict::Success)) => {}
                (ProbeKind::Startup, Some(Verdict::Success)) => results.started = true,
                (ProbeKind::Readiness, Some(verdict)) => results.ready = verdict == Verdict::Success,
                (ProbeKind::Liveness | ProbeKind::Startup, Some(Verdict::Failure)) => {
                    results.failed = Some(kind)
                }
            }
        }
    }

    fn record_event(&self, pod: &Pod, container: &str, kind: ProbeKind, outcome: Outcome) {
        let probe = probe_type(kind);
        let (reason, note) = match outcome {
            Outcome::Success => return,
            Outcome::Failure(message) => ("Unhealthy", format!("{probe} probe failed: {message}")),
            Outcome::Warning(message) => ("ProbeWarning", format!("{probe} probe warning: {message}")),
            Outcome::Unknown(error) => {
                ("Unhealthy", format!("{probe} probe errored and resulted in unknown state: {error}"))
            }
        };
        self.manager.events.container_event(pod, container, EventType::Warning, reason, note);
    }
}

fn probe_type(kind: ProbeKind) -> &'static str {
    match kind {
        ProbeKind::Liveness => "Liveness",
        ProbeKind::Readiness => "Readiness",
        ProbeKind::Startup => "Startup",
    }
}

/// A container's probe results. After a kubelet restart they are seeded from the pod's status, so that no pod drops out
/// of its Services.
fn results_for_instance<'a>(
    worker_state: &'a mut WorkerState,
    pod: &Pod,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> &'a ProbeResults {
    let record = worker_state.containers.entry(container.name.clone()).or_default();
    if record.probe_results.as_ref().is_none_or(|results| results.id != instance.id) {
        let reported = reported_status_of(pod, instance);
        record.probe_results = Some(ProbeResults {
            id: instance.id.clone(),
            started: container.startup_probe.is_none()
                || reported.is_some_and(|reported| reported.started == Some(true)),
            ready: container.readiness_probe.is_none() || reported.is_some_and(|reported| reported.ready),
            failed: None,
        });
    }
    record.probe_results.as_ref().expect("it was just set")
}

fn reported_status_of<'a>(pod: &'a Pod, instance: &RuntimeContainer) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let mut all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();

    // The API's IDs have the form `RUNTIME://ID`.
    let is_this_instance = |id: &str| id.rsplit('/').next() == Some(instance.id.as_str());
    all.find(|reported| reported.container_id.as_deref().is_some_and(is_this_instance))
}

/// The probes to run: only the startup probe until it succeeds, and only the readiness probe while the pod terminates.
fn probes_to_run(
    container: &ContainerSpec,
    started: bool,
    terminating: bool,
) -> Vec<(ProbeKind, &ProbeSpec)> {
    let mut probes = Vec::new();
    if !started
        && !terminating
        && let Some(probe) = &container.startup_probe
    {
        probes.push((ProbeKind::Startup, probe));
    }
    if started
        && !terminating
        && let Some(probe) = &container.liveness_probe
    {
        probes.push((ProbeKind::Liveness, probe));
    }
    if started && let Some(probe) = &container.readiness_probe {
        probes.push((ProbeKind::Readiness, probe));
    }
    probes
}
