//! The sync loop: admits this node's pods and starts a worker for each, and cleans up the orphans of an earlier
//! kubelet. Nothing counts as an orphan before the pod informer has synced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use api_client::events::EventType;
use api_client::informer::{Change, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use offload::Mutex;
use small_code::CollectBTree;
use tokio::sync::{Notify, watch};
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use super::resize::pod_requests;
use super::{PodWorker, WorkerDeps};
use crate::config::Config;
use crate::node::eviction::{Conditions, pressure_rejection};
use crate::node::shutdown;
use crate::pods::static_pods::{self, DesiredPods, MirrorPodWriter, Step};
use crate::resources::admission::{self, AdmissionQueue, AdmissionVerdict, AdmittedPod, Recheck};
use crate::rules::lifecycle::REJECTED;
use crate::rules::pod::{grace_period, is_mirror, is_saved_copy, is_terminal, name, uid};
use crate::rules::podspec::add_recorded_container;
use crate::shared::runtime::{POD_NAME, POD_NAMESPACE, POD_UID};
use crate::shared::worker_registry::{Eviction, PodUpdate, WorkerRegistry};

/// How long beyond its grace period a preempted pod holds up the critical pod.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_RETRY: Backoff = Backoff::from_millis(1000, 10_000);

/// The pod updates that the loop has not handled yet, by UID.
#[derive(Default)]
struct Inbox {
    updates: Mutex<BTreeMap<String, PodUpdate>>,
    wake: Notify,
}

impl Inbox {
    fn put(&self, update: PodUpdate) {
        let uid = update.pod.metadata.uid.clone().unwrap_or_default();
        self.updates.lock().insert(uid, update);
        self.wake.notify_one();
    }

    fn take(&self) -> BTreeMap<String, PodUpdate> {
        std::mem::take(&mut *self.updates.lock())
    }

    fn record_change(&self, change: &Change<'_, Pod>) {
        // After a relist, a pod that was deleted and created again arrives as one change with two UIDs.
        if let Some(old) = change.old
            && change.new.is_none_or(|new| new.metadata.uid != old.metadata.uid)
        {
            self.put(PodUpdate { pod: old.clone(), gone: true });
        }
        if let Some(new) = change.new {
            self.put(PodUpdate { pod: new.clone(), gone: false });
        }
    }
}

pub(crate) fn informer(context: &Context, node: &str) -> Informer<Pod> {
    let selection = Selection::from(selector::on_node(node));
    Informer::start(&context.tasks, context.shutdown.clone(), Api::all(context.client.clone()), selection)
}

/// Whether the pods come from the node's disk, in a list with the revision 0. That may lack some, so none counts as gone.
fn has_saved_pods(informer: &Informer<Pod>) -> bool {
    informer.revision() == 0 && informer.list().iter().any(|pod| is_saved_copy(pod))
}

/// The states of the node in which it rejects new pods.
pub(crate) struct NodeConditions {
    pub pressure: watch::Receiver<Conditions>,
    pub shutting_down: watch::Receiver<bool>,
}

pub(crate) struct SyncLoop {
    deps: Arc<WorkerDeps>,
    shutdown: CancellationToken,
    node_conditions: NodeConditions,
    manifests: watch::Receiver<DesiredPods>,
    informer: Informer<Pod>,
    workers: WorkerRegistry,
    inbox: Arc<Inbox>,
    tasks: JoinSet<()>,
    pod_uid_by_task: BTreeMap<Id, String>,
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
        node_conditions: NodeConditions,
    ) -> Self {
        let inbox = Arc::<Inbox>::default();
        let informer_inbox = inbox.clone();
        informer.on_change(move |change| informer_inbox.record_change(&change));

        let admission =
            AdmissionQueue::new(context.client.clone(), &config.node_name, nodes, deps.runtime.clone());
        Self {
            shutdown: context.shutdown.clone(),
            node_conditions,
            manifests: static_pods::watch_manifests(context, config),
            informer,
            workers,
            inbox,
            tasks: JoinSet::new(),
            pod_uid_by_task: BTreeMap::new(),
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
            for update in self.inbox.take().into_values() {
                self.dispatch_update(update);
            }
            let desired = self.manifests.borrow_and_update().clone();
            self.sync_static_pods(&desired, has_synced);
            // The pods that run already must all be known before a new one is compared with them.
            if has_synced {
                self.admit_queued(recheck.take());
            }

            let cleanup_due = async {
                match cleanup_at {
                    Some(at) if has_synced => {
                        if has_saved_pods(&informer) {
                            informer.reached(1).await;
                        }
                        tokio::time::sleep_until(at).await;
                    }
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                            () = shutdown.cancelled() => return,
                            () = self.inbox.wake.notified() => {}
                            Ok(()) = self.manifests.changed() => {}
                            () = self.mirrors.next() => {}
                            facts = self.admission.wait_for_recheck() => recheck = facts,
                            () = &mut synced, if !has_synced => {
                                has_synced = true;
                                // The initial list is in the inbox by now. Its pods' allocations must be recorded before any
                                // resize.
                                for update in self.inbox.take().into_values() {
                                    self.dispatch_update(update);
                                }
                                let known: Vec<_> = self.workers.lock().keys().cloned().collect();
                                self.deps.allocations.start_granting_resizes(known);
            self.release_inactive_pods();
                            }
                            Some(ended) = self.tasks.join_next_with_id(), if !self.tasks.is_empty() => self.handle_worker_exit(ended),
                            () = cleanup_due => cleanup_at = self.clean_up_orphans().await.err().map(|error| {
                                tracing::warn!(%error, "failed to clean up orphaned pods; retrying");
                                tokio::time::Instant::now() + backoff.next_delay()
                            }),
                        }
        }
    }

    /// The API's mirror pods, and its other pods that have the name of a static pod.
    fn mirrors_and_namesakes(&self) -> BTreeMap<ObjectKey, Arc<Pod>> {
        let mut pods = BTreeMap::new();
        for pod in self.informer.list() {
            // This runs at every update of any pod, so names are compared before a key is allocated.
            if !is_mirror(&pod)
                && !self.static_by_name.values().any(|static_pod| name(static_pod) == name(&pod))
            {
                continue;
            }

            let key = ObjectKey::of(pod.as_ref());
            if is_mirror(&pod) || self.static_by_name.contains_key(&key) {
                pods.insert(key, pod);
            }
        }
        pods
    }

    /// Reconciles static pods with their manifests, and mirror pods with static pods.
    fn sync_static_pods(&mut self, desired: &DesiredPods, has_synced: bool) {
        let api_pods = has_synced.then(|| self.mirrors_and_namesakes());
        for mirror in api_pods.iter().flat_map(BTreeMap::values) {
            if self.is_outdated_mirror(mirror) {
                self.mirrors.start_write(Step::DeleteMirror(mirror.clone()));
            }
        }

        for step in static_pods::plan(desired, &self.static_by_name, api_pods.as_ref()) {
            match step {
                Step::Start(pod) => {
                    let key = ObjectKey::of(pod.as_ref());
                    let api_pod = api_pods.as_ref().and_then(|api_pods| api_pods.get(&key)).cloned();
                    self.static_by_name.insert(key, pod.clone());

                    // A static pod may be what serves the API, so it never waits for it. Those that are there when the
                    // kubelet starts may be running, and are not checked.
                    let verdict = if has_synced && let Some(node) = self.admission.cached_node() {
                        self.evaluate_admission(&pod, &node)
                    } else {
                        AdmissionVerdict::Admit
                    };
                    self.conclude_admission(pod, verdict);
                    if let Some(pod) = api_pod {
                        self.dispatch_update(PodUpdate { pod, gone: false });
                    }

                    // The next pass creates its mirror pod; on a quiet node nothing else would trigger one.
                    self.inbox.wake.notify_one();
                }
                Step::Terminate(pod) => {
                    if let Some(handle) = self.workers.lock().get(uid(&pod)) {
                        handle.updates.send_if_modified(|update| !std::mem::replace(&mut update.gone, true));
                    }
                }
                write => self.mirrors.start_write(write),
            }
        }
    }

    /// Whether a mirror pod still shows that an earlier kubelet ended its static pod, as at a shutdown of the node. That
    /// is not final for a static pod, which has no controller to replace it. So the pod runs, and gets a new mirror pod.
    fn is_outdated_mirror(&self, mirror: &Pod) -> bool {
        let reason = mirror.status.as_ref().and_then(|status| status.reason.as_deref());
        let was_ended =
            is_mirror(mirror) && is_terminal(mirror) && reason.is_some_and(|reason| !reason.is_empty());
        if !was_ended {
            return false;
        }

        // A static pod has no UID until its worker has been given a mirror pod.
        self.workers
            .lock()
            .get(uid(mirror))
            .is_some_and(|handle| handle.updates.borrow().pod.metadata.uid.is_none())
    }

    fn dispatch_update(&mut self, update: PodUpdate) {
        if self.is_outdated_mirror(&update.pod) {
            return;
        }
        if is_mirror(&update.pod) {
            return self.dispatch_mirror_update(update);
        }

        let uid = uid(&update.pod).to_owned();
        if let Some(handle) = self.workers.lock().get(&uid) {
            handle.updates.send_replace(update);
            return;
        }

        let was_queued = self.admission.remove(&uid);
        if !update.gone && admission::is_new(&update.pod) {
            self.admission.insert(update.pod);
        } else if !update.gone || was_queued {
            self.start_worker(update, None);
        }
    }

    /// Creating or deleting a mirror pod never starts or stops a pod.
    fn dispatch_mirror_update(&self, update: PodUpdate) {
        let Some(static_pod) = self.static_by_name.get(&ObjectKey::of(update.pod.as_ref())) else { return };
        if update.gone || uid(static_pod) != uid(&update.pod) {
            return;
        }

        if let Some(handle) = self.workers.lock().get(uid(&update.pod)) {
            handle.updates.send_if_modified(|current| {
                if current.gone {
                    return false;
                }
                current.pod = update.pod;
                true
            });
        }
    }

    /// Starts the queued pods that fit. The others are decided once a recheck covers them.
    fn admit_queued(&mut self, recheck: Option<Recheck>) {
        if !self.admission.is_empty() {
            self.release_inactive_pods();
        }

        let cached_node = self.admission.cached_node();
        for pod in self.admission.pods_oldest_first() {
            let has_sandbox = recheck.as_ref().and_then(|recheck| recheck.has_sandbox.get(uid(&pod)));
            let verdict = if let Some((recheck, has_sandbox)) = recheck.as_ref().zip(has_sandbox) {
                // A sandbox shows that an earlier kubelet has admitted the pod.
                if *has_sandbox {
                    AdmissionVerdict::Admit
                } else {
                    self.evaluate_admission(&pod, &recheck.node)
                }
            } else if let Some(node) = &cached_node
                && self.evaluate_admission(&pod, node) == AdmissionVerdict::Admit
            {
                AdmissionVerdict::Admit
            } else {
                // Younger pods wait too: they must not take what this one may turn out to be entitled to.
                break;
            };

            self.admission.remove(uid(&pod));
            self.conclude_admission(pod, verdict);
        }

        self.admission.start_recheck();
    }

    /// Releases the CPUs and devices of pods that have finished or are gone. The scheduler already counts those as free, and
    /// the next pod must not be rejected because a teardown is slow.
    fn release_inactive_pods(&self) {
        // An unreadable pod may be running, and its UID is unknown.
        if !self.informer.unreadable().is_empty() || has_saved_pods(&self.informer) {
            return;
        }

        let pods = self.workers.active_pods().into_iter().chain(self.admission.pods_oldest_first());
        let active: BTreeSet<String> = pods.map(|pod| uid(&pod).to_owned()).collect_btree();
        self.deps.cpus.retain(&|uid| active.contains(uid));
        self.deps.devices.retain(&|uid| active.contains(uid));
    }

    fn evaluate_admission(&self, pod: &Pod, node: &Node) -> AdmissionVerdict {
        let devices = self.deps.devices.amounts().borrow().keys().cloned().collect_btree();
        admission::evaluate(pod, node, &self.admitted_pods(), &devices)
    }

    /// The pods that count against a new one: those that have not finished and are not being evicted.
    fn admitted_pods(&self) -> Vec<AdmittedPod> {
        let mut pods = self.workers.active_pods();
        pods.retain(|pod| {
            self.workers.lock().get(uid(pod)).is_some_and(|handle| handle.eviction.borrow().is_none())
        });

        let mut admitted = Vec::with_capacity(pods.len());
        for pod in pods {
            // Until a worker has seen the runtime, the allocation is the spec's requests even if a resize to them is
            // infeasible.
            let Some(mut requests) = self.deps.allocations.granted(uid(&pod)) else { continue };
            let reported = pod_rules::resources::requests(&pod);
            requests.milli_cpu = requests.milli_cpu.min(reported.milli_cpu);
            requests.memory = requests.memory.min(reported.memory);
            admitted.push(AdmittedPod { pod, requests });
        }
        admitted
    }

    fn conclude_admission(&mut self, pod: Arc<Pod>, verdict: AdmissionVerdict) {
        let update = PodUpdate { pod, gone: false };
        match verdict {
            AdmissionVerdict::Admit => self.start_worker(update, None),
            AdmissionVerdict::Preempt(victims) => {
                for victim in &victims {
                    self.preempt(victim);
                }
                self.start_worker_after(victims, update, None);
            }
            AdmissionVerdict::Reject { reason, message } => {
                self.start_worker(update, Some(Eviction::rejection(&reason, &message)))
            }
        }
    }

    /// Allocates the pod's exclusive CPUs, in the order of admission. Returns its rejection if there are too few.
    fn allocate_cpus(&self, pod: &Pod) -> Option<Eviction> {
        if is_terminal(pod) || self.deps.topology.allocates_cpus_of(pod) {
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

    fn rejection_by_node_conditions(&self, pod: &Pod) -> Option<Eviction> {
        let NodeConditions { pressure, shutting_down } = &self.node_conditions;
        shutdown::shutdown_rejection(*shutting_down.borrow(), pod)
            .or_else(|| pressure_rejection(&pressure.borrow(), pod))
    }

    /// Starts a pod's worker. That of a rejected pod only reports the rejection.
    fn start_worker(&mut self, update: PodUpdate, rejection: Option<Eviction>) {
        self.start_worker_after(Vec::new(), update, rejection);
    }

    /// The worker begins once the preempted pods are torn down: until then their memory, ports and devices are in use.
    fn start_worker_after(&mut self, victims: Vec<Arc<Pod>>, update: PodUpdate, rejection: Option<Eviction>) {
        let uid = uid(&update.pod).to_owned();
        let rejection = if update.gone {
            None
        } else {
            // CPUs come last, so that a rejected pod is not allocated any.
            self.rejection_by_node_conditions(&update.pod)
                .or(rejection)
                .or_else(|| self.allocate_cpus(&update.pod))
        };
        if let Some(Eviction { reason, message, .. }) = &rejection {
            let note = message.strip_prefix(REJECTED).unwrap_or(message);
            self.deps.events.pod_event(&update.pod, EventType::Warning, reason, note);
        }

        self.deps.allocations.record(&uid, pod_requests(&update.pod));
        let (worker, handle) = PodWorker::new(self.deps.clone(), update);
        handle.eviction.send_replace(rejection);
        self.workers.lock().insert(uid.clone(), handle);

        let workers = self.workers.clone();
        let task = self.tasks.spawn(async move {
            for victim in victims {
                let torn_down = workers.wait_until_torn_down(crate::rules::pod::uid(&victim));
                if tokio::time::timeout(grace_period(&victim) + PREEMPTION_TIMEOUT, torn_down).await.is_err()
                {
                    tracing::warn!(pod = name(&victim), "timed out waiting for a preempted pod to terminate");
                }
            }
            worker.run().await;
        });
        self.pod_uid_by_task.insert(task.id(), uid);
    }

    fn handle_worker_exit(&mut self, ended: Result<(Id, ()), tokio::task::JoinError>) {
        let id = match &ended {
            Ok((id, ())) => *id,
            Err(error) => error.id(),
        };
        let Some(uid) = self.pod_uid_by_task.remove(&id) else { return };
        let Some(handle) = self.workers.lock().remove(&uid) else { return };

        let update = handle.updates.borrow().clone();
        let key = ObjectKey::of(update.pod.as_ref());
        let static_pod = self
            .static_by_name
            .get(&key)
            .filter(|static_pod| crate::rules::pod::uid(static_pod) == uid)
            .cloned();
        if let Err(error) = ended {
            // A bug in the worker must not affect the pod.
            tracing::error!(uid, %error, "pod worker crashed; restarting it");
            let pod = static_pod.unwrap_or(update.pod);
            self.start_worker(PodUpdate { pod, gone: update.gone }, handle.eviction.borrow().clone());
        } else if static_pod.is_some() {
            self.static_by_name.remove(&key);
        }
    }

    /// Terminates the pods that the API server does not have, and removes their files. The informer must have synced.
    /// Corresponds to upstream's `HandlePodCleanups`.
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
            orphan_for_labels(&mut orphans, &known, &sandbox.labels);
        }
        for container in runtime.containers(None).await? {
            if let Some(pod) = orphan_for_labels(&mut orphans, &known, &container.labels) {
                add_recorded_container(pod, &container.labels, &container.annotations);
            }
        }
        known.extend(orphans.keys().cloned());

        orphans.retain(|_, pod| !unreadable.contains(&ObjectKey::of(pod)));
        for (uid, pod) in orphans {
            tracing::info!(uid, pod = %ObjectKey::of(&pod), "terminating an orphaned pod that the API server does not have");
            self.start_worker(PodUpdate { pod: Arc::new(pod), gone: true }, None);
        }

        if let Some(pod) = unreadable.first() {
            // Its UID is unknown, so any pod directory may be its.
            bail!("pod {pod} is unreadable");
        }

        self.deps.setup.remove_orphaned_logs(&known);
        // Workers tear these down: they retry, and do not hold up this loop.
        for uid in self.deps.setup.slow_to_tear_down()? {
            if known.insert(uid.clone()) {
                let metadata = ObjectMeta { uid: Some(uid), ..ObjectMeta::default() };
                let pod = Pod { metadata, spec: Some(PodSpec::default()), status: None };
                self.start_worker(PodUpdate { pod: Arc::new(pod), gone: true }, None);
            }
        }

        self.deps.setup.remove_orphans(&known).await;
        Ok(())
    }
}

/// The orphaned pod with these labels, unless its UID is known.
fn orphan_for_labels<'a>(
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
