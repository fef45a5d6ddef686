//! The probe manager: starts and stops the probers of a pod's containers, and passes their results to its worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api_client::events::EventType;
use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, Probe as ProbeSpec};
use small_code::SpawnBoxedInSet;
use tokio::task::{AbortHandle, JoinSet};

use super::{Outcome, ProbeCounts, ProbeLabels, Prober, Target, Verdict};
use crate::events::EventRecorder;
use crate::lifecycle::{Container, Probe, ProbeResults, RuntimePod, State, WorkerState};
use crate::pod::{is_sidecar, spec};
use crate::runtime::Runtime;
use crate::worker_registry::{Signal, Signals};

/// A prober's container name, probe type and container ID.
type Key = (String, Probe, String);

/// A prober's unread results. Newer ones replace older ones.
#[derive(Default)]
struct ProbeUpdate {
    verdict: Option<Verdict>,
    outcome: Option<Outcome>,
}

type PendingUpdates = Arc<Mutex<BTreeMap<Key, ProbeUpdate>>>;

pub(crate) struct ProbeManager {
    pub runtime: Arc<dyn Runtime>,
    pub events: EventRecorder,
    pub entropy: Entropy,
    pub counts: ProbeCounts,
    /// The origin of the ticks that network probes share.
    pub epoch: tokio::time::Instant,
}

pub(crate) struct PodProbers {
    manager: Arc<ProbeManager>,
    signals: Arc<Signals>,
    pending: PendingUpdates,
    tasks: JoinSet<()>,
    running: BTreeMap<Key, AbortHandle>,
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
    pub fn adjust(
        &mut self,
        memory: &mut WorkerState,
        pod: &Pod,
        runtime: &RuntimePod,
        pod_ips: &[String],
        ending: bool,
        now: Timestamp,
    ) {
        while self.tasks.try_join_next().is_some() {}
        let mut wanted: BTreeMap<Key, (&ContainerSpec, &ProbeSpec, &Container)> = BTreeMap::new();
        let init = spec(pod).init_containers.iter().flatten().filter(|container| is_sidecar(container));
        for container in init.chain(&spec(pod).containers) {
            let running = runtime.newest(&container.name).filter(|found| found.state == State::Running);
            let Some(found) = running.filter(|_| !memory.is_starting(&container.name)) else {
                continue;
            };
            let started = remember(memory, pod, container, found).started;
            for (kind, probe) in probes_now(container, started, ending) {
                let key = (container.name.clone(), kind, found.id.clone());
                wanted.insert(key, (container, probe, found));
            }
        }
        self.running.retain(|key, handle| {
            let keep = wanted.contains_key(key);
            if !keep {
                handle.abort();
            }
            keep
        });
        let ip = pod_ips.first().map_or("", String::as_str);
        for (key, probed) in wanted {
            if !self.running.contains_key(&key) {
                let subject = ProbeLabels::new(pod, &probed.0.name, probe_type(key.1));
                self.start(key, probed, ip, subject, now);
            }
        }
        self.is_first_pass = false;
    }

    fn start(
        &mut self,
        key: Key,
        (container, probe, found): (&ContainerSpec, &ProbeSpec, &Container),
        ip: &str,
        subject: ProbeLabels,
        now: Timestamp,
    ) {
        let since = found.started_at.unwrap_or(now);
        // A probe reads the ports, or the variables of its command.
        let env = probe.exec.as_ref().and_then(|_| container.env.clone());
        let prober = Prober {
            kind: key.1,
            container: Box::new(ContainerSpec {
                ports: container.ports.clone(),
                env,
                ..ContainerSpec::default()
            }),
            spec: Box::new(probe.clone()),
            epoch: self.manager.epoch,
            target: Target { container_id: found.id.clone(), pod_ip: ip.to_owned() },
            age: Duration::try_from(now.duration_since(since)).unwrap_or(Duration::ZERO),
            jitter: if self.is_first_pass { self.manager.entropy.unit_f64() } else { 0.0 },
            counts: (self.manager.counts.clone(), subject),
        };
        let pending = self.pending.clone();
        let signals = self.signals.clone();
        let own = key.clone();
        let runtime = self.manager.runtime.clone();
        let report = move |_, verdict: Option<Verdict>, outcome: Option<Outcome>| {
            let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
            let update = pending.entry(own.clone()).or_default();
            update.verdict = verdict.or(update.verdict);
            update.outcome = outcome.or(update.outcome.take());
            signals.raise(Signal::Probes);
        };
        let handle = self.tasks.spawn_boxed(async move { prober.run(runtime.as_ref(), report).await });
        self.running.insert(key, handle);
    }

    pub fn forget(&self, uid: &str) {
        self.manager.counts.forget(uid);
    }

    /// Applies the probers' results, and records events for failures.
    pub fn apply_results(&mut self, memory: &mut WorkerState, pod: &Pod) {
        let update = std::mem::take(&mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner));
        for ((name, kind, id), update) in update {
            let Some(probed) = memory.containers.get_mut(&name).and_then(|memory| memory.probed.as_mut())
            else {
                continue;
            };
            if probed.id != id {
                continue;
            }
            let event = match update.outcome {
                Some(Outcome::Failure(message)) => Some(("Unhealthy", format!("failed: {message}"))),
                Some(Outcome::Warning(message)) => Some(("ProbeWarning", format!("warning: {message}"))),
                Some(Outcome::Unknown(error)) => {
                    Some(("Unhealthy", format!("errored and resulted in unknown state: {error}")))
                }
                Some(Outcome::Success) | None => None,
            };
            if let Some((reason, note)) = event {
                let note = format!("{} probe {note}", probe_type(kind));
                self.manager.events.container_event(pod, &name, EventType::Warning, reason, note);
            }
            match (kind, update.verdict) {
                (_, None) | (Probe::Liveness, Some(Verdict::Good)) => {}
                (Probe::Startup, Some(Verdict::Good)) => probed.started = true,
                (Probe::Readiness, Some(verdict)) => probed.ready = verdict == Verdict::Good,
                (Probe::Liveness | Probe::Startup, Some(Verdict::Bad)) => probed.failed = Some(kind),
            }
        }
    }
}

fn probe_type(kind: Probe) -> &'static str {
    match kind {
        Probe::Liveness => "Liveness",
        Probe::Readiness => "Readiness",
        Probe::Startup => "Startup",
    }
}

/// A container's probe results. After a kubelet restart they are seeded from the pod's status, so that no pod drops out
/// of its Services.
fn remember<'a>(
    memory: &'a mut WorkerState,
    pod: &Pod,
    container: &ContainerSpec,
    found: &Container,
) -> &'a ProbeResults {
    let memory = memory.containers.entry(container.name.clone()).or_default();
    if memory.probed.as_ref().is_none_or(|probed| probed.id != found.id) {
        let status = pod.status.as_ref();
        let regular = status.and_then(|status| status.container_statuses.as_ref());
        let init = status.and_then(|status| status.init_container_statuses.as_ref());
        let mut all = regular.into_iter().chain(init).flatten();
        let same = |id: &str| id.rsplit('/').next() == Some(found.id.as_str());
        let known = all.find(|known| known.container_id.as_deref().is_some_and(same));
        memory.probed = Some(ProbeResults {
            id: found.id.clone(),
            started: container.startup_probe.is_none()
                || known.is_some_and(|known| known.started == Some(true)),
            ready: container.readiness_probe.is_none() || known.is_some_and(|known| known.ready),
            failed: None,
        });
    }
    memory.probed.as_ref().expect("it was just set")
}

/// The probes to run: only the startup probe until it succeeds, and only the readiness probe while the pod terminates.
fn probes_now(container: &ContainerSpec, started: bool, ending: bool) -> Vec<(Probe, &ProbeSpec)> {
    let startup = container.startup_probe.as_ref().filter(|_| !ending).map(|probe| (Probe::Startup, probe));
    let liveness = container.liveness_probe.as_ref().filter(|_| !ending && started);
    let readiness = container.readiness_probe.as_ref().filter(|_| started);
    let startup = startup.filter(|_| !started);
    let rest = liveness.map(|probe| (Probe::Liveness, probe)).into_iter();
    let rest = rest.chain(readiness.map(|probe| (Probe::Readiness, probe)));
    startup.into_iter().chain(rest).collect()
}
