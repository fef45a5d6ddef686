//! The sync loop: admits this node's pods and starts a worker for each, and cleans up the orphans of an earlier
//! kubelet. Nothing counts as an orphan before the pod informer has synced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::bail;
use api_client::events::EventType;
use api_client::informer::{Change, Informer, Selection};
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use small_code::CollectBTree;
use tokio::sync::{Notify, watch};
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use super::resize::amount;
use super::{PodWorker, WorkerDeps};
use crate::admission::{self, AdmissionQueue, Admitted, Recheck, Verdict};
use crate::config::Config;
use crate::eviction::{Conditions, refusal};
use crate::lifecycle::REJECTED;
use crate::node_shutdown;
use crate::pod::{grace_period, is_mirror, is_terminal, name, uid};
use crate::runtime::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID};
use crate::static_pods::{self, DesiredPods, MirrorPodWriter, Step};
use crate::worker_registry::{Eviction, PodUpdate, WorkerHandle, WorkerRegistry};

const GRACE_PERIOD_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
const PRE_STOP_ANNOTATION: &str = "io.kubernetes.container.preStopHandler";
/// How long beyond its grace period a preempted pod holds up the critical pod.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_RETRY: Backoff = Backoff::from_millis(1000, 10_000);

/// The pod updates that the loop has not handled yet, by UID.
#[derive(Clone, Default)]
struct Inbox(Arc<(Mutex<BTreeMap<String, PodUpdate>>, Notify)>);

impl Inbox {
    fn put(&self, pod: &Arc<Pod>, gone: bool) {
        let view = PodUpdate { pod: pod.clone(), gone };
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).insert(uid, view);
        self.0.1.notify_one();
    }

    fn take(&self) -> BTreeMap<String, PodUpdate> {
        std::mem::take(&mut *self.0.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn note(&self, change: &Change<'_, Pod>) {
        let replaced =
            change.old.filter(|old| change.new.is_none_or(|new| new.metadata.uid != old.metadata.uid));
        if let Some(old) = replaced {
            self.put(old, true);
        }
        if let Some(new) = change.new {
            self.put(new, false);
        }
    }
}

pub(crate) fn informer(context: &Context, node: &str) -> Informer<Pod> {
    let selection = Selection { fields: Some(format!("spec.nodeName={node}")), labels: None };
    Informer::start(&context.tasks, context.shutdown.clone(), Api::all(context.client.clone()), selection)
}

pub(crate) struct SyncLoop {
    deps: Arc<WorkerDeps>,
    shutdown: CancellationToken,
    pressure: watch::Receiver<Conditions>,
    /// Whether the machine is shutting down.
    ending: watch::Receiver<bool>,
    manifests: watch::Receiver<DesiredPods>,
    informer: Informer<Pod>,
    workers: WorkerRegistry,
    inbox: Inbox,
    tasks: JoinSet<()>,
    running: BTreeMap<Id, String>,
    /// Static pods that have a worker.
    static_by_name: BTreeMap<ObjectKey, Arc<Pod>>,
    mirrors: MirrorPodWriter,
    admission: AdmissionQueue,
}

impl SyncLoop {
    pub fn new(
        context: &Context,
        config: &Config,
        deps: WorkerDeps,
        informer: Informer<Pod>,
        nodes: Informer<Node>,
        workers: WorkerRegistry,
        (pressure, ending): (watch::Receiver<Conditions>, watch::Receiver<bool>),
    ) -> Self {
        let inbox = Inbox::default();
        let notes = inbox.clone();
        informer.on_change(move |change| notes.note(&change));
        let admission =
            AdmissionQueue::new(context.client.clone(), &config.node_name, nodes, deps.runtime.clone());
        Self {
            shutdown: context.shutdown.clone(),
            pressure,
            ending,
            manifests: static_pods::follow(context, config),
            informer,
            workers,
            inbox,
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            static_by_name: BTreeMap::new(),
            mirrors: MirrorPodWriter::new(context.client.clone(), &config.node_name),
            admission,
            deps: Arc::new(deps),
        }
    }

    /// Runs until shutdown, which leaves pods running.
    pub async fn run(mut self) {
        let shutdown = self.shutdown.clone();
        let mut backoff = CLEANUP_RETRY;
        let mut cleanup_at = Some(tokio::time::Instant::now());
        let informer = self.informer.clone();
        let synced = informer.synced();
        tokio::pin!(synced);
        let mut has_synced = false;
        let mut recheck = None;
        loop {
            for (_, view) in self.inbox.take() {
                self.take(view);
            }
            let wanted = self.manifests.borrow_and_update().clone();
            self.follow_manifests(&wanted, has_synced);
            // The pods that run already must all be known before a new one is compared with them.
            if has_synced {
                self.admit_queued(recheck.take());
            }
            let alarm = async {
                match cleanup_at.filter(|_| has_synced) {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                            () = shutdown.cancelled() => return,
                            () = self.inbox.0.1.notified() => {}
                            Ok(()) = self.manifests.changed() => {}
                            () = self.mirrors.next() => {}
                            facts = self.admission.rechecked() => recheck = facts,
                            () = &mut synced, if !has_synced => {
                                has_synced = true;
                                // The initial list is in the inbox by now. Its pods' allocations must be recorded before any
                                // resize.
                                for (_, view) in self.inbox.take() {
                                    self.take(view);
                                }
                                let known: Vec<_> = self.workers.lock().keys().cloned().collect();
                                self.deps.allocations.open(known);
            self.release_inactive_pods();
                            }
                            Some(ended) = self.tasks.join_next_with_id(), if !self.tasks.is_empty() => self.ended(ended),
                            () = alarm => cleanup_at = self.clean_up_orphans().await.err().map(|error| {
                                tracing::warn!(%error, "failed to clean up orphaned pods; retrying");
                                tokio::time::Instant::now() + backoff.next_delay()
                            }),
                        }
        }
    }

    /// Reconciles static pods with their manifests, and mirror pods with static pods.
    fn follow_manifests(&mut self, wanted: &DesiredPods, has_synced: bool) {
        let shown = has_synced.then(|| {
            // This runs at every update of any pod, so names are compared before a key is allocated.
            let has_static_name = |pod: &Pod| self.static_by_name.values().any(|own| name(own) == name(pod));
            let all = self.informer.list().into_iter().filter(|pod| is_mirror(pod) || has_static_name(pod));
            let all = all.map(|pod| (ObjectKey::of(pod.as_ref()), pod));
            all.filter(|(key, pod)| is_mirror(pod) || self.static_by_name.contains_key(key)).collect_btree()
        });
        for mirror in shown
            .iter()
            .flat_map(BTreeMap::values)
            .filter(|mirror| self.is_outdated_mirror(mirror))
            .cloned()
            .collect::<Vec<_>>()
        {
            self.mirrors.begin(Step::Delete(mirror));
        }
        for step in static_pods::plan(wanted, &self.static_by_name, shown.as_ref()) {
            match step {
                Step::Start(pod) => {
                    let key = ObjectKey::of(pod.as_ref());
                    let shown = shown.as_ref().and_then(|shown| shown.get(&key)).cloned();
                    self.static_by_name.insert(key, pod.clone());
                    // A static pod may be what serves the API, so it never waits for it. Those that are there when the
                    // kubelet starts may be running, and are not checked.
                    let node = self.admission.cached_node().filter(|_| has_synced);
                    let verdict = node.map_or(Verdict::Admit, |node| self.evaluate(&pod, &node));
                    self.conclude_admission(pod, verdict);
                    shown.into_iter().for_each(|pod| self.take(PodUpdate { pod, gone: false }));
                    // The next pass creates its mirror pod; on a quiet node nothing else would trigger one.
                    self.inbox.0.1.notify_one();
                }
                Step::End(pod) => {
                    if let Some(handle) = self.workers.lock().get(uid(&pod)) {
                        handle.view.send_if_modified(|view| !std::mem::replace(&mut view.gone, true));
                    }
                }
                write => self.mirrors.begin(write),
            }
        }
    }

    /// Whether a mirror pod still shows that an earlier kubelet ended its static pod, as at a shutdown of the node. That
    /// is not final for a static pod, which has no controller to replace it. So the pod runs, and gets a new mirror pod.
    fn is_outdated_mirror(&self, mirror: &Pod) -> bool {
        let reason = mirror.status.as_ref().and_then(|status| status.reason.as_deref());
        let was_ended =
            is_mirror(mirror) && is_terminal(mirror) && reason.is_some_and(|reason| !reason.is_empty());
        let has_no_mirror_yet = |handle: &WorkerHandle| handle.view.borrow().pod.metadata.uid.is_none();
        was_ended && self.workers.lock().get(uid(mirror)).is_some_and(has_no_mirror_yet)
    }

    fn take(&mut self, view: PodUpdate) {
        if self.is_outdated_mirror(&view.pod) {
            return;
        }
        if is_mirror(&view.pod) {
            // Creating or deleting a mirror pod never starts or stops a pod.
            let own = self.static_by_name.get(&ObjectKey::of(view.pod.as_ref()));
            let is_own = own.is_some_and(|own| uid(own) == uid(&view.pod));
            if let Some(handle) = self.workers.lock().get(uid(&view.pod)).filter(|_| is_own && !view.gone) {
                handle.view.send_if_modified(|known| {
                    !known.gone && {
                        known.pod = view.pod;
                        true
                    }
                });
            }
            return;
        }
        let uid = uid(&view.pod).to_owned();
        {
            let workers = self.workers.lock();
            if let Some(handle) = workers.get(&uid) {
                handle.view.send_replace(view);
                return;
            }
        }
        let was_queued = self.admission.remove(&uid);
        if !view.gone && admission::is_new(&view.pod) {
            self.admission.insert(view.pod);
        } else if !view.gone || was_queued {
            self.start(view, None);
        }
    }

    /// Starts the queued pods that fit. The others are decided once a recheck covers them.
    fn admit_queued(&mut self, recheck: Option<Recheck>) {
        if !self.admission.is_empty() {
            self.release_inactive_pods();
        }
        let cached = self.admission.cached_node();
        for pod in self.admission.pods() {
            let fresh =
                recheck.as_ref().and_then(|facts| Some((&facts.node, *facts.has_sandbox.get(uid(&pod))?)));
            let verdict = match (fresh, &cached) {
                (Some((_, true)), _) => Verdict::Admit,
                (Some((node, false)), _) => self.evaluate(&pod, node),
                (None, Some(node)) if self.evaluate(&pod, node) == Verdict::Admit => Verdict::Admit,
                // Younger pods wait too: they must not take what this one may turn out to be entitled to.
                (None, _) => break,
            };
            self.admission.remove(uid(&pod));
            self.conclude_admission(pod, verdict);
        }
        self.admission.start_recheck();
    }

    /// Releases the CPUs and devices of pods that have finished or are gone. The scheduler already counts those as free, and
    /// the next pod must not be rejected because a teardown is slow.
    fn release_inactive_pods(&self) {
        if !self.informer.unreadable().is_empty() {
            return;
        }
        let pods = self.workers.active().into_iter().chain(self.admission.pods());
        let active: BTreeSet<String> = pods.map(|pod| uid(&pod).to_owned()).collect_btree();
        self.deps.cpus.retain(&|uid| active.contains(uid));
        self.deps.devices.retain(&|uid| active.contains(uid));
    }

    fn evaluate(&self, pod: &Pod, node: &Node) -> Verdict {
        let devices = self.deps.devices.amounts().borrow().keys().cloned().collect_btree();
        admission::evaluate(pod, node, &self.admitted(), &devices)
    }

    /// The pods that count against a new one: those that have not finished and are not being evicted.
    fn admitted(&self) -> Vec<Admitted> {
        let mut pods = self.workers.active();
        pods.retain(|pod| {
            self.workers.lock().get(uid(pod)).is_some_and(|handle| handle.eviction.borrow().is_none())
        });
        let admitted = pods.into_iter().filter_map(|pod| {
            // Until a worker has seen the runtime, the allocation is the spec's requests even if a resize to them is
            // infeasible.
            let (mut requests, reported) =
                (self.deps.allocations.granted(uid(&pod))?, pod_rules::resources::requests(&pod));
            requests.milli_cpu = requests.milli_cpu.min(reported.milli_cpu);
            requests.memory = requests.memory.min(reported.memory);
            Some(Admitted { pod, requests })
        });
        admitted.collect()
    }

    fn conclude_admission(&mut self, pod: Arc<Pod>, verdict: Verdict) {
        let update = PodUpdate { pod, gone: false };
        match verdict {
            Verdict::Admit => self.start(update, None),
            Verdict::Preempt(victims) => {
                victims.iter().for_each(|victim| self.preempt(victim));
                self.start_after(victims, update, None);
            }
            Verdict::Reject { reason, message } => {
                self.start(update, Some(Eviction::rejection(&reason, &message)))
            }
        }
    }

    /// Allocates the pod's exclusive CPUs, in the order of admission. Returns its rejection if there are too few.
    fn allocate_cpus(&self, pod: &Pod) -> Option<Eviction> {
        if is_terminal(pod) {
            return None;
        }
        let error = self.deps.cpus.admit(pod).err()?;
        if admission::is_new(pod) {
            return Some(Eviction::rejection(error.reason(), &error.to_string()));
        }
        // It ran before the policy was enabled, and a kubelet restart stops no pod.
        let note = format!("The pod keeps running on the shared CPUs: {error}");
        self.deps.events.pod_event(pod, EventType::Warning, "FailedExclusiveCPUs", note);
        None
    }

    fn preempt(&self, victim: &Pod) {
        let reason = "Preempting".to_owned();
        let message = "Preempted in order to admit critical pod".to_owned();
        self.deps.events.pod_event(victim, EventType::Warning, &reason, &message);
        self.deps.cpus.release(uid(victim));
        self.workers.evict(
            uid(victim),
            Eviction { reason, message, grace: grace_period(victim), disruption_target: true },
        );
    }

    /// Starts a pod's worker. That of a rejected pod only reports the rejection.
    fn start(&mut self, view: PodUpdate, rejection: Option<Eviction>) {
        self.start_after(Vec::new(), view, rejection);
    }

    /// The worker begins once the preempted pods are torn down: until then their memory, ports and devices are in use.
    fn start_after(&mut self, victims: Vec<Arc<Pod>>, view: PodUpdate, rejection: Option<Eviction>) {
        let uid = uid(&view.pod).to_owned();
        let refusal = node_shutdown::refusal(*self.ending.borrow(), &view.pod)
            .or_else(|| refusal(&self.pressure.borrow(), &view.pod))
            .or(rejection)
            .or_else(|| if view.gone { None } else { self.allocate_cpus(&view.pod) })
            .filter(|_| !view.gone);
        if let Some(Eviction { reason, message, .. }) = &refusal {
            let note = message.strip_prefix(REJECTED).unwrap_or(message);
            self.deps.events.pod_event(&view.pod, EventType::Warning, reason, note);
        }
        self.deps.allocations.record(&uid, amount(&view.pod));
        let (worker, handle) = PodWorker::new(self.deps.clone(), view);
        handle.eviction.send_replace(refusal);
        self.workers.lock().insert(uid.clone(), handle);
        let workers = self.workers.clone();
        let task = self.tasks.spawn(async move {
            for victim in victims {
                let torn_down = workers.wait_until_torn_down(crate::pod::uid(&victim));
                if tokio::time::timeout(grace_period(&victim) + PREEMPTION_TIMEOUT, torn_down).await.is_err()
                {
                    tracing::warn!(pod = name(&victim), "timed out waiting for a preempted pod to terminate");
                }
            }
            worker.run().await;
        });
        self.running.insert(task.id(), uid);
    }

    fn ended(&mut self, ended: Result<(Id, ()), tokio::task::JoinError>) {
        let id = match &ended {
            Ok((id, ())) => *id,
            Err(error) => error.id(),
        };
        let Some(uid) = self.running.remove(&id) else { return };
        let Some(handle) = self.workers.lock().remove(&uid) else { return };
        let view = handle.view.borrow().clone();
        let key = ObjectKey::of(view.pod.as_ref());
        let own = self.static_by_name.get(&key).filter(|own| crate::pod::uid(own) == uid).cloned();
        if let Err(error) = ended {
            // A bug in the worker must not affect the pod.
            tracing::error!(uid, %error, "pod worker crashed; restarting it");
            let pod = own.unwrap_or(view.pod);
            self.start(PodUpdate { pod, gone: view.gone }, handle.eviction.borrow().clone());
        } else if own.is_some() {
            self.static_by_name.remove(&key);
        }
    }

    /// Terminates the pods that the API server does not have, and removes their files. The informer must have synced.
    async fn clean_up_orphans(&mut self) -> anyhow::Result<()> {
        let unreadable = self.informer.unreadable();
        // Mirror pods do not count: static pods are known by their workers.
        let pods = self.informer.list();
        let pods = pods.iter().filter(|pod| !is_mirror(pod));
        let mut known: BTreeSet<String> = pods.map(|pod| uid(pod).to_owned()).collect_btree();
        known.extend(self.workers.lock().keys().cloned());
        let runtime = &self.deps.runtime;
        let mut orphans: BTreeMap<String, Pod> = BTreeMap::new();
        for sandbox in runtime.sandboxes(None).await? {
            note_orphan(&mut orphans, &known, &sandbox.labels);
        }
        for container in runtime.containers(None).await? {
            if let Some(pod) = note_orphan(&mut orphans, &known, &container.labels) {
                note_container(pod, &container.labels, &container.annotations);
            }
        }
        known.extend(orphans.keys().cloned());
        orphans.retain(|_, pod| !unreadable.contains(&ObjectKey::of(pod)));
        for (uid, pod) in orphans {
            tracing::info!(uid, pod = %ObjectKey::of(&pod), "terminating an orphaned pod that the API server does not have");
            self.start(PodUpdate { pod: Arc::new(pod), gone: true }, None);
        }
        if let Some(pod) = unreadable.first() {
            // Its UID is unknown, so any pod directory may be its.
            bail!("pod {pod} is unreadable");
        }
        // Workers tear these down: they retry, and do not hold up this loop.
        for uid in self.deps.setup.with_remote_volumes()? {
            if known.insert(uid.clone()) {
                let metadata = ObjectMeta { uid: Some(uid), ..ObjectMeta::default() };
                let pod = Pod { metadata, spec: Some(PodSpec::default()), status: None };
                self.start(PodUpdate { pod: Arc::new(pod), gone: true }, None);
            }
        }
        self.deps.setup.remove_orphans(&known).await;
        Ok(())
    }
}

/// The orphaned pod with these labels, unless its UID is known.
fn note_orphan<'a>(
    orphans: &'a mut BTreeMap<String, Pod>,
    known: &BTreeSet<String>,
    labels: &cri::messages::StringMap,
) -> Option<&'a mut Pod> {
    let uid = labels.get(POD_UID).filter(|uid| !known.contains(*uid))?;
    Some(orphans.entry(uid.clone()).or_insert_with(|| Pod {
        metadata: ObjectMeta {
            name: labels.get(POD_NAME).cloned(),
            namespace: labels.get(POD_NAMESPACE).cloned(),
            uid: Some(uid.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec::default()),
        status: None,
    }))
}

/// Reconstructs as much of a container's spec as stopping it needs.
fn note_container(pod: &mut Pod, labels: &cri::messages::StringMap, annotations: &cri::messages::StringMap) {
    let Some(name) = labels.get(CONTAINER_NAME) else { return };
    let spec = pod.spec.get_or_insert_default();
    if let Some(grace) = annotations.get(GRACE_PERIOD_ANNOTATION).and_then(|grace| grace.parse().ok()) {
        spec.termination_grace_period_seconds = Some(grace);
    }
    if spec.containers.iter().any(|known| known.name == *name) {
        return;
    }
    let hook = annotations.get(PRE_STOP_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    let lifecycle = Some(k8s_openapi::api::core::v1::Lifecycle {
        pre_stop: hook,
        stop_signal: annotations.get(crate::podspec::stop_signal::ANNOTATION).cloned(),
        ..k8s_openapi::api::core::v1::Lifecycle::default()
    });
    spec.containers.push(Container { name: name.clone(), lifecycle, ..Container::default() });
}
