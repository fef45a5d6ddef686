//! The scheduler's I/O loop: runs the informers, feeds [`Scheduler`], and writes its bindings and conditions to the
//! API. After a panic it starts over, without the pod that caused it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::api::{Object, Pack};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use instrumentation::{Collector, POD_RESOURCES};
use k8s_openapi::api::core::v1::{Namespace, Node, PodCondition, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};
use small_code::SpawnBoxedInSet;
use tokio::sync::Notify;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};
use transport::retry::Backoff;

use crate::announce::Announcement;
use crate::dra::WriteOutcome;
use crate::dra::bind::{self as dra, ClaimWriter, ReserveOutcome, Watches};
use crate::metrics::{self, ALGORITHM_DURATION, Attempt, PendingCounts, VOLUME_DURATION};
use crate::panics::{self, Culprit, blame, blame_requests, try_step};
use crate::pod_info::{PendingPod, update_matters};
use crate::preempt::{Budget, Victim};
use crate::quarantine::{Quarantine, Verdict};
use crate::resource_metrics::PodResources;
use crate::scheduler::{Action, ConditionWrite, Report, ReportOutcome, Scheduler, Settings};
use crate::volumes::Choice;
use crate::volumes::bind::{self as volumes, ChangedObject, Storage, Target};
use crate::writes::{bind, evict, write_condition};

/// The most concurrent API requests.
const MAX_IN_FLIGHT: usize = 128;
/// Scheduling cycles between yields to other tasks. A yield takes long in a busy process and leaves the CPU caches
/// cold.
const CYCLES_PER_YIELD: usize = 32;
/// Changed pods between yields. At start, all pods of the cluster have changed.
const PODS_PER_YIELD: usize = 256;
/// The timeout of one API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Between restarts after panics that no pod is to blame for.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The panic's own message may quote the objects of other namespaces, so it only goes to the log.
const PANIC_MESSAGE: &str =
    "the scheduler failed on this pod because of an internal error, and will retry; its log has the details";

#[derive(Debug, thiserror::Error)]
enum BindError {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("no response from the API server within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
    Volumes(volumes::Error),
    #[error("running PreBind plugin \"DynamicResources\": {0}")]
    Claims(dra::Error),
}

/// The result of a background request.
enum Outcome {
    /// The [`Announcement`] of this binding was written, or not.
    Announced {
        action: Box<Action>,
        is_required: bool,
        result: Result<Arc<PartialPod>, BindError>,
    },
    /// The ResourceClaims of a pod were written, or not.
    Reserved {
        key: ObjectKey,
        pending: Arc<PendingPod>,
        node: String,
        volumes: Vec<Choice>,
        reserved: ReserveOutcome,
    },
    /// An unschedulable pod gave up this ResourceClaim, or failed to.
    Released {
        claim: ObjectKey,
        result: Result<(), dra::Error>,
    },
    /// The PVCs of a pod are bound.
    Prepared {
        key: ObjectKey,
        pending: Arc<PendingPod>,
        node: String,
    },
    Bind {
        key: ObjectKey,
        pending: Arc<PendingPod>,
        node: String,
        result: Result<(), BindError>,
    },
    Report {
        report: Box<Report>,
        outcome: ReportOutcome,
    },
    /// The condition of a pod that caused a panic was written, or not.
    PanicReported,
}

/// Background requests, each for one pod.
#[derive(Default)]
struct Requests(JoinSet<(Arc<PartialPod>, Outcome)>);

impl Requests {
    fn spawn(&mut self, pod: Arc<PartialPod>, request: impl Future<Output = Outcome> + Send + 'static) {
        self.spawn_pinned(pod, Box::pin(request));
    }

    /// [`Runner::finish_request`] takes over its panic.
    fn spawn_pinned(&mut self, pod: Arc<PartialPod>, request: Pin<Box<dyn Future<Output = Outcome> + Send>>) {
        self.0.spawn_isolated(async move {
            let outcome = blame_requests(&pod, request).await;
            (pod, outcome)
        });
    }
}

/// The keys of objects that changed since the last cycle. Bounded by the number of objects.
#[derive(Default)]
struct DirtyKeys {
    keys: Mutex<Keys>,
    changed: Notify,
}

#[derive(Default)]
struct Keys {
    nodes: BTreeSet<String>,
    namespaces: BTreeSet<String>,
    budgets: BTreeSet<ObjectKey>,
    services: BTreeSet<ObjectKey>,
    pods: BTreeSet<ObjectKey>,
    storage: BTreeSet<ChangedObject>,
    dra: BTreeSet<dra::ChangedObject>,
}

impl DirtyKeys {
    fn mark(&self, add: impl FnOnce(&mut Keys)) {
        add(&mut self.keys.lock());
        self.changed.notify_one();
    }

    fn take(&self) -> Keys {
        std::mem::take(&mut *self.keys.lock())
    }
}

fn watch_all<K: Object<DynamicType = ()>>(context: &Context) -> Informer<K> {
    let api = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default())
}

fn watch_packed<K: Pack<DynamicType = ()>>(context: &Context, selection: Selection) -> Informer<K> {
    let api = Api::all(context.client.clone());
    Informer::start_packed(&context.tasks, context.shutdown.clone(), api, selection)
}

fn mark_changed<K: Object>(
    dirty: &Arc<DirtyKeys>,
    objects: &Informer<K>,
    insert_key: fn(&mut Keys, ObjectKey) -> bool,
) {
    let dirty = dirty.clone();
    objects.on_change(move |change: Change<'_, K>| {
        let key = ObjectKey::of(&**change.latest());
        dirty.mark(|keys| {
            insert_key(keys, key);
        });
    });
}

/// Schedules pods until shutdown. All state comes from the API, so a restart loses nothing. Only one instance may run
/// at a time: the caller does the leader election.
pub async fn run(context: Context, settings: Settings) {
    let mut recorders = BTreeMap::new();
    for profile in settings.profiles.iter() {
        metrics::create_series(&profile.name);
        recorders.insert(profile.name.clone(), Recorder::new(&context, &profile.name, None));
    }

    let mut quarantine = Quarantine::default();
    let mut backoff = RESTART_BACKOFF;
    loop {
        // A panic may leave any state half changed. So all is discarded, and read from the API as by a new leader.
        let informers = context.shutdown.child_token();
        let own_context = Context { shutdown: informers.clone(), ..context.clone() };
        let mut runner = Runner::start(own_context, settings.clone(), recorders.clone(), quarantine);
        let resources: Arc<dyn Collector> = Arc::new(PodResources(runner.pods.clone()));
        POD_RESOURCES.add_collector(Arc::downgrade(&resources));
        let ended = context.shutdown.run_until_cancelled(panics::catch(runner.run())).await;

        metrics::set_pending(PendingCounts::default());
        // No binding may land after the next leader, or the next runner, has started scheduling.
        runner.preparing.0.shutdown().await;
        while runner.requests.0.join_next().await.is_some() {}
        informers.cancel();
        let Some(Err(panic)) = ended else { return };

        quarantine = runner.quarantine;
        if let Some(culprit) = panic.culprit() {
            tracing::error!(pod = %culprit.key, "the scheduler panicked over a pod; restarting without it");
            quarantine.add(culprit.clone(), Instant::now());
            quarantine.charge_restart(&culprit.key.namespace, Instant::now());
        } else {
            tracing::error!("the scheduler panicked; restarting");
            context.shutdown.run_until_cancelled(backoff.wait()).await;
        }
    }
}

struct Runner {
    context: Context,
    nodes: Informer<Node>,
    namespaces: Informer<Namespace>,
    budgets: Informer<PodDisruptionBudget>,
    services: Informer<Service>,
    pods: Informer<PartialPod>,
    storage: Storage,
    dra: Watches,
    claim_writer: ClaimWriter,
    dirty: Arc<DirtyKeys>,
    /// One per profile, because the profile's name is the event source.
    recorders: BTreeMap<String, Recorder>,
    requests: Requests,
    /// Pods that wait for volume provisioning, which may take long. At shutdown the next scheduler starts them over.
    preparing: Requests,
    /// The attempts whose binding is in progress. The queue may forget a pod before its binding returns.
    attempts: BTreeMap<ObjectKey, Attempt>,
    scheduler: Scheduler,
    quarantine: Quarantine,
}

impl Runner {
    fn start(
        context: Context,
        settings: Settings,
        recorders: BTreeMap<String, Recorder>,
        quarantine: Quarantine,
    ) -> Runner {
        let dirty: Arc<DirtyKeys> = Arc::default();
        let nodes: Informer<Node> = watch_all(&context);
        // Finished pods use no node resources.
        let not_terminal = selector::all_of(
            &["Succeeded", "Failed"].map(|phase| selector::not_equal("status.phase", phase)),
        );
        let selection = Selection::from(not_terminal);
        let pods: Informer<PartialPod> = watch_packed(&context, selection);
        let namespaces: Informer<Namespace> = watch_all(&context);
        let budgets: Informer<PodDisruptionBudget> = watch_packed(&context, Selection::default());
        let services: Informer<Service> = watch_packed(&context, Selection::default());

        mark_changed(&dirty, &services, |keys, service| keys.services.insert(service));
        mark_changed(&dirty, &nodes, |keys, node| keys.nodes.insert(node.name));
        mark_changed(&dirty, &namespaces, |keys, namespace| keys.namespaces.insert(namespace.name));
        mark_changed(&dirty, &budgets, |keys, budget| keys.budgets.insert(budget));

        let changed = dirty.clone();
        pods.on_change(move |change: Change<'_, PartialPod>| {
            if let Some(old) = change.old
                && let Some(new) = change.new
                && matches!(try_step("compare", new, || update_matters(old, new)), Ok(false))
            {
                return;
            }
            let key = ObjectKey::of(&**change.latest());
            changed.mark(|keys| {
                keys.pods.insert(key);
            });
        });

        let changed = dirty.clone();
        let storage = Storage::start(&context, move |object| {
            changed.mark(|keys| {
                keys.storage.insert(object);
            });
        });
        let changed = dirty.clone();
        let dra = Watches::start(&context, move |object| {
            changed.mark(|keys| {
                keys.dra.insert(object);
            });
        });

        dirty.mark(|keys| keys.pods.extend(quarantine.culprits().cloned()));
        Runner {
            recorders,
            quarantine,
            requests: Requests::default(),
            preparing: Requests::default(),
            attempts: BTreeMap::new(),
            scheduler: Scheduler::new(settings),
            claim_writer: dra.writer(&context),
            dra,
            context,
            nodes,
            namespaces,
            budgets,
            services,
            pods,
            storage,
            dirty,
        }
    }

    async fn run(&mut self) -> Infallible {
        // With only some of the pods known, a full node would seem to have capacity.
        self.nodes.synced().await;
        self.namespaces.synced().await;
        self.budgets.synced().await;
        self.services.synced().await;
        self.storage.wait_for_sync().await;
        self.pods.synced().await;

        loop {
            self.apply_changes().await;
            while let Some(finished) =
                self.requests.0.try_join_next().or_else(|| self.preparing.0.try_join_next())
            {
                self.finish_request(finished);
            }

            let now = Instant::now();
            self.scheduler.requeue_pods(now);
            let mut cycles = 0;
            while cycles < CYCLES_PER_YIELD && self.schedule_next(now) {
                cycles += 1;
            }
            metrics::set_pending(self.scheduler.pending_counts());

            if cycles == 0 {
                self.wait_for_work().await;
            } else {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Schedules the next pod, if there is one and the request limit allows it.
    fn schedule_next(&mut self, now: Instant) -> bool {
        if self.requests.0.len() >= MAX_IN_FLIGHT {
            return false;
        }

        let entropy = &self.context.entropy;
        let pick = |bound: usize| usize::try_from(entropy.below(bound as u64)).unwrap_or(0);
        let started = Instant::now();
        let Some(action) = self.scheduler.next(now, pick) else { return false };

        self.record_cycle(&action, started);
        let pod = action.pod().clone();
        blame("act", &pod, || match Announcement::of(&action) {
            Some(announcement) => self.announce(announcement, action),
            None => self.start_action(action),
        });
        true
    }

    fn announce(&mut self, announcement: Announcement, action: Action) {
        let client = self.context.client.clone();
        self.requests.spawn(action.pod().clone(), async move {
            let is_required = announcement.is_required;
            let result = match timeout(REQUEST_TIMEOUT, announcement.write(client)).await {
                Ok(result) => result.map(Arc::new).map_err(BindError::from),
                Err(_) => Err(BindError::Timeout),
            };
            Outcome::Announced { action: Box::new(action), is_required, result }
        });
    }

    fn continue_after_announcement(
        &mut self,
        action: Action,
        is_required: bool,
        result: Result<Arc<PartialPod>, BindError>,
    ) {
        let Action::Bind { key, pending, node, volumes, claims } = action else { return };
        match result {
            Ok(pod) => self.scheduler.pod_announced(&key, pod, Instant::now()),
            Err(error) if is_required => {
                for unwritten in claims.iter().filter(|claim| claim.allocation.is_some()) {
                    let claim = ObjectKey::of(&*unwritten.claim);
                    self.dra.finish_write(&claim, WriteOutcome::NotWritten, self.scheduler.dra_mut());
                }
                return self.handle_outcome(Outcome::Bind { key, pending, node, result: Err(error) });
            }
            Err(error) => tracing::info!(pod = %key, %node, %error, "failed to set nominatedNodeName"),
        }

        self.start_action(Action::Bind { key, pending, node, volumes, claims });
    }

    fn record_cycle(&mut self, action: &Action, started: Instant) {
        let elapsed = started.elapsed();
        ALGORITHM_DURATION.with([]).observe_duration(elapsed);

        match action {
            Action::Bind { key, .. } => {
                let (queued, number) = self.scheduler.queue().history(key).unwrap_or((started, 1));
                self.attempts.insert(key.clone(), Attempt { started, queued, number });
            }
            Action::Report(report) | Action::Preempt { report, .. } => {
                let result = if report.reason == "Unschedulable" { "unschedulable" } else { "error" };
                metrics::record_attempt(&report.pending.profile.name, result, elapsed);
            }
        }
    }

    /// Applies the current state of the changed objects.
    async fn apply_changes(&mut self) {
        let mut keys = self.dirty.take();
        while let Some(key) = self.quarantine.take_due(Instant::now()) {
            keys.pods.insert(key);
        }

        for name in &keys.nodes {
            let node = self.nodes.get(&ObjectKey::new("", name.as_str()));
            self.scheduler.node_changed(name, node);
        }
        for name in &keys.namespaces {
            let namespace = self.namespaces.get(&ObjectKey::new("", name.as_str()));
            let labels = namespace.map(|namespace| namespace.metadata.labels.clone().unwrap_or_default());
            self.scheduler.namespace_changed(name, labels);
        }
        for key in &keys.budgets {
            let budget = self.budgets.get(key).as_deref().and_then(budget_of);
            self.scheduler.budget_changed(key, budget);
        }
        for key in &keys.services {
            let service = self.services.get(key);
            let selector = service.as_ref().and_then(|service| service.spec.as_ref()?.selector.as_ref());
            self.scheduler.service_changed(key, selector);
        }
        self.storage.apply_changes(&keys.storage, self.scheduler.volumes_mut());
        self.dra.apply_changes(&keys.dra, self.scheduler.dra_mut());

        let now = Instant::now();
        for (done, key) in keys.pods.iter().enumerate() {
            self.apply_pod(key, now);
            if (done + 1).is_multiple_of(PODS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
    }

    fn apply_pod(&mut self, key: &ObjectKey, now: Instant) {
        let pod = self.pods.get(key);
        match (self.quarantine.check(key, pod.as_deref(), now), pod) {
            (Verdict::Admit, Some(pod)) => {
                blame("cache", &pod, || self.scheduler.pod_changed(key, Some(pod.clone()), now));
            }
            (Verdict::WithholdAndReport, Some(pod)) => {
                self.scheduler.pod_changed(key, None, now);
                self.report_panic(pod);
            }
            _ => self.scheduler.pod_changed(key, None, now),
        }

        for pod in self.scheduler.take_unreadable() {
            tracing::error!(pod = %key, "the scheduler panicked over a pod; continuing without it");
            self.quarantine.add(Culprit::of(&pod), now);
            self.dirty.mark(|keys| {
                keys.pods.insert(key.clone());
            });
        }
    }

    /// Tells the owner of a pod why it waits. One that is bound already, or that another scheduler binds, does not wait.
    fn report_panic(&mut self, pod: Arc<PartialPod>) {
        let profile = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or_default();
        let Some(recorder) = self.recorders.get(profile) else { return };
        if !status::node_name(&pod).is_empty() {
            return;
        }
        recorder.event(&reference(&*pod), EventType::Warning, "FailedScheduling", PANIC_MESSAGE);

        let write = ConditionWrite {
            version: pod.metadata.resource_version.clone(),
            before: status::condition(&pod, "PodScheduled").cloned(),
            // Its nomination is gone with the rest of its state.
            nominated: Some(String::new()),
        };
        let condition = self.condition(&pod, "SchedulerError", PANIC_MESSAGE, &write);
        let client = self.context.client.clone();
        self.requests.spawn(pod.clone(), async move {
            if let Err(error) = write_condition(client, &pod, &write, &condition).await {
                let pod = ObjectKey::of(&*pod);
                tracing::info!(%pod, %error, "failed to write the PodScheduled condition; the next attempt will");
            }
            Outcome::PanicReported
        });
    }

    /// Waits for a change, a response or a deadline.
    async fn wait_for_work(&mut self) {
        let due = [self.scheduler.next_due(), self.quarantine.next_due()].into_iter().flatten().min();
        let deadline = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };

        let finished = tokio::select! {
            biased;
            () = self.dirty.changed.notified() => None,
            Some(finished) = self.requests.0.join_next() => Some(finished),
            Some(finished) = self.preparing.0.join_next() => Some(finished),
            () = deadline => None,
        };

        if let Some(finished) = finished {
            self.finish_request(finished);
        }
    }

    /// Starts the requests of an action. A binding has up to three stages: ResourceClaims, PVCs and then the pod. The
    /// outcome of each starts the next.
    fn start_action(&mut self, action: Action) {
        match action {
            Action::Bind { key, pending, node, volumes, claims } if !claims.is_empty() => {
                let writer = self.claim_writer.clone();
                self.requests.spawn(pending.pod.clone(), async move {
                    let reserved = writer.reserve(&pending.pod, &claims).await;
                    Outcome::Reserved { key, pending, node, volumes, reserved }
                });
            }
            Action::Bind { key, pending, node, volumes, .. } if volumes.is_empty() => {
                self.bind(key, pending, node)
            }
            Action::Bind { key, pending, node, volumes, .. } => {
                let bind_timeout = pending.profile.bind_timeout;
                let target = Target {
                    pod: key.clone(),
                    pod_uid: pending.pod.metadata.uid.clone(),
                    node: node.clone(),
                    pods: self.pods.clone(),
                    nodes: self.nodes.clone(),
                };

                let binding = self.storage.clone().bind(volumes, target, bind_timeout);
                self.preparing.spawn(pending.pod.clone(), async move {
                    let started = Instant::now();
                    let result = binding.await;
                    VOLUME_DURATION.with(["bind"]).observe_duration(started.elapsed());
                    metrics::record_extension_point(
                        "PreBind",
                        &pending.profile.name,
                        status_of(&result),
                        started,
                    );
                    match result {
                        Ok(()) => Outcome::Prepared { key, pending, node },
                        Err(error) => {
                            Outcome::Bind { key, pending, node, result: Err(BindError::Volumes(error)) }
                        }
                    }
                });
            }
            Action::Report(report) => self.report(report),
            Action::Preempt { report, victims, node } => self.preempt(report, victims, &node),
        }
    }

    fn bind(&mut self, key: ObjectKey, pending: Arc<PendingPod>, node: String) {
        let client = self.context.client.clone();
        self.requests.spawn(pending.pod.clone(), async move {
            let started = Instant::now();
            let result = match timeout(REQUEST_TIMEOUT, bind(client, &key, &pending, &node)).await {
                Ok(result) => result.map_err(BindError::from),
                Err(_) => Err(BindError::Timeout),
            };
            metrics::record_extension_point("Bind", &pending.profile.name, status_of(&result), started);
            Outcome::Bind { key, pending, node, result }
        });
    }

    /// Records the event, and writes the condition if it changed.
    fn report(&mut self, mut report: Report) {
        self.publish(&report);

        if let Some(claim) = report.release.take() {
            let writer = self.claim_writer.clone();
            let pod = report.pending.pod.clone();
            self.requests.spawn(pod.clone(), async move {
                let result = writer.release(&pod, &claim).await;
                Outcome::Released { claim: ObjectKey::of(&*claim), result }
            });
        }

        if report.write.is_some() {
            self.write_and_evict(report, Vec::new());
        }
    }

    fn publish(&self, report: &Report) {
        self.record_event(
            &report.pending,
            &report.pending.pod,
            EventType::Warning,
            "FailedScheduling",
            &report.message,
        );
    }

    /// Records an event about a pod, from the profile of the pending pod.
    fn record_event(
        &self,
        pending: &PendingPod,
        regarding: &PartialPod,
        kind: EventType,
        reason: &str,
        text: &str,
    ) {
        if let Some(recorder) = self.recorders.get(&pending.profile.name) {
            recorder.event(&reference(regarding), kind, reason, text);
        }
    }

    /// Reports the pod and deletes its victims. The nominated node is written first, so a later leader knows the
    /// preemptor.
    fn preempt(&mut self, report: Report, victims: Vec<Victim>, node: &str) {
        self.publish(&report);

        let note = format!("Preempted by pod {} on node {node}", report.pending.uid());
        let mut victim_pods = Vec::new();
        for victim in victims {
            // Another pod may have taken the victim's name since.
            if let Some(pod) = self.pods.get(&victim.key)
                && pod.metadata.uid.as_deref() == Some(&*victim.uid)
            {
                self.record_event(&report.pending, &pod, EventType::Normal, "Preempted", &note);
                victim_pods.push(pod);
            }
        }

        self.write_and_evict(report, victim_pods);
    }

    fn write_and_evict(&mut self, mut report: Report, victims: Vec<Arc<PartialPod>>) {
        let write = report.write.take();
        let written = write.map(|write| {
            (self.condition(&report.pending.pod, report.reason, &report.message, &write), write)
        });
        let client = self.context.client.clone();
        let now = Time(self.context.clock.now());

        self.requests.spawn(report.pending.pod.clone(), async move {
            let all = async {
                let outcome = match written {
                    None => ReportOutcome::Unchanged,
                    Some((condition, write)) => {
                        let version = write_condition(client.clone(), &report.pending.pod, &write, &condition).await?;
                        ReportOutcome::Written { condition, version }
                    }
                };

                for victim in &victims {
                    evict(client.clone(), victim, &report.pending.profile.name, &now).await?;
                }
                Ok::<_, kube::Error>(outcome)
            };

            let outcome = match timeout(REQUEST_TIMEOUT, all).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => {
                    tracing::debug!(pod = %report.key, %error, "failed to write the PodScheduled condition; retrying");
                    ReportOutcome::Failed
                }
                Err(_) => ReportOutcome::Failed,
            };
            Outcome::Report { report: Box::new(report), outcome }
        });
    }

    fn condition(
        &self,
        pod: &PartialPod,
        reason: &str,
        message: &str,
        write: &ConditionWrite,
    ) -> PodCondition {
        // A new reason or message is no transition, as in upstream's `UpdatePodCondition`.
        let before = write.before.as_ref().filter(|before| before.status == "False");
        let since = before.and_then(|before| before.last_transition_time.clone());
        PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(since.unwrap_or_else(|| Time(self.context.clock.now()))),
            observed_generation: pod.metadata.generation,
            last_probe_time: None,
        }
    }

    /// Continues with a pod whose ResourceClaims have been written.
    fn continue_after_reserve(
        &mut self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        node: String,
        volumes: Vec<Choice>,
        reserved: ReserveOutcome,
    ) {
        let ReserveOutcome { writes, unready, result } = reserved;
        for (claim, outcome) in writes {
            self.dra.finish_write(&claim, outcome, self.scheduler.dra_mut());
        }

        match result.map_err(BindError::Claims) {
            Ok(()) if unready.is_empty() => {
                self.start_action(Action::Bind { key, pending, node, volumes, claims: Vec::new() })
            }
            Ok(()) => {
                let note = format!("waiting for binding conditions for device on node {node}");
                self.record_event(
                    &pending,
                    &pending.pod,
                    EventType::Normal,
                    "BindingConditionsPending",
                    &note,
                );

                let writer = self.claim_writer.clone();
                self.preparing.spawn(pending.pod.clone(), async move {
                    let result = writer.await_binding_conditions(&pending.pod, unready).await;
                    let reserved = ReserveOutcome { writes: Vec::new(), unready: Vec::new(), result };
                    Outcome::Reserved { key, pending, node, volumes, reserved }
                });
            }
            result => self.handle_outcome(Outcome::Bind { key, pending, node, result }),
        }
    }

    fn finish_request(&mut self, finished: Result<(Arc<PartialPod>, Outcome), JoinError>) {
        match finished {
            Ok((pod, outcome)) => blame("finish", &pod, || self.handle_outcome(outcome)),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Requests are only cancelled when the set is dropped.
            Err(error) => tracing::warn!(%error, "a scheduler request was cancelled"),
        }
    }

    fn handle_outcome(&mut self, outcome: Outcome) {
        let now = Instant::now();
        if let Outcome::Bind { key, pending, result, .. } = &outcome
            && let Some(attempt) = self.attempts.remove(key)
        {
            attempt.finish(&pending.profile.name, result.is_ok(), now);
        }

        match outcome {
            Outcome::Announced { action, is_required, result } => {
                self.continue_after_announcement(*action, is_required, result)
            }
            Outcome::Reserved { key, pending, node, volumes, reserved } => {
                self.continue_after_reserve(key, pending, node, volumes, reserved)
            }
            Outcome::Released { result: Ok(()), .. } => {}
            Outcome::Released { claim, result: Err(error) } => {
                tracing::warn!(%claim, %error, "failed to release ResourceClaim");
                self.scheduler.dra_mut().retry_pods_of(&claim);
            }
            Outcome::Prepared { key, pending, node } => self.bind(key, pending, node),
            Outcome::Bind { key, pending, node, result: Ok(()) } => {
                self.scheduler.bind_succeeded(&key, pending.uid());
                let text = format!("Successfully assigned {key} to {node}");
                self.record_event(&pending, &pending.pod, EventType::Normal, "Scheduled", &text);
            }
            Outcome::Bind { key, pending, node, result: Err(error) } => {
                let message = reportable_message(&error);
                match message {
                    Some(_) => tracing::warn!(pod = %key, %node, %error, "failed to bind pod; retrying"),
                    None => tracing::info!(pod = %key, %node, %error, "binding conflicted; retrying"),
                }

                self.scheduler.volumes_mut().forget(&pending.info.claims);
                let report = self.scheduler.bind_failed(&key, pending.uid(), message, now);
                if let Some(report) = report {
                    self.report(report);
                }
                // Updates of the pod were ignored while it was assumed.
                self.dirty.mark(|keys| {
                    keys.pods.insert(key);
                });
            }
            Outcome::Report { report, outcome } => self.scheduler.report_finished(&report, outcome, now),
            Outcome::PanicReported => {}
        }
    }
}

/// The `status` of an extension point in metrics.
fn status_of<E>(result: &Result<(), E>) -> &'static str {
    if result.is_ok() { "Success" } else { "Error" }
}

/// Nothing is reported for a pod that was deleted or bound by another scheduler: the informer will show that.
fn reportable_message(error: &BindError) -> Option<String> {
    match error {
        BindError::Api(error) if api_client::errors::is_outdated(error) => None,
        BindError::Api(kube::Error::Api(status)) => Some(rejection_message(&status.message)),
        // A PVC or PV changed concurrently: the pod is retried.
        BindError::Volumes(volumes::Error::Api(kube::Error::Api(status)))
            if matches!(status.code, 404 | 409) =>
        {
            None
        }
        BindError::Claims(dra::Error::Changed(_)) | BindError::Volumes(volumes::Error::PodGone) => None,
        BindError::Volumes(_) | BindError::Claims(_) => Some(error.to_string()),
        other => Some(rejection_message(&other.to_string())),
    }
}

fn rejection_message(message: &str) -> String {
    format!("binding rejected: running Bind plugin \"DefaultBinder\": {message}")
}

fn budget_of(budget: &PodDisruptionBudget) -> Option<Budget> {
    let status = budget.status.as_ref();
    let disrupted = status.and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    Some(Budget {
        selector: labels::compile(budget.spec.as_ref()?.selector.as_ref()).ok()?,
        allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
        disrupted_pods: disrupted.into_keys().collect(),
    })
}
