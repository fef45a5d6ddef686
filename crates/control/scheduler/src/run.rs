//! The scheduler's I/O loop: runs the informers, feeds [`Scheduler`], and writes its bindings and conditions to the
//! API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::api::{Object, Pack};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use instrumentation::{Collector, POD_RESOURCES};
use k8s_openapi::api::core::v1::{Binding, Namespace, Node, ObjectReference, PodCondition, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::{labels, status};
use serde_json::{Value, json};
use small_code::SpawnBoxedInSet;
use tokio::sync::Notify;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};

use crate::announce::Announcement;
use crate::dra::WriteOutcome;
use crate::dra::bind::{self as dra, ClaimWriter, ReserveOutcome, Watches};
use crate::metrics::{self, ALGORITHM_DURATION, Attempt, PendingCounts, VOLUME_DURATION};
use crate::pod_info::{PREEMPTION_REASON, PendingPod, update_matters};
use crate::preempt::{Budget, Victim};
use crate::resource_metrics::PodResources;
use crate::scheduler::{Action, ConditionWrite, Report, ReportOutcome, Scheduler, Settings};
use crate::volumes::Choice;
use crate::volumes::bind::{self as volumes, ChangedObject, Storage, Target};

/// The most concurrent API requests.
const MAX_IN_FLIGHT: usize = 128;
/// Scheduling cycles between yields to other tasks. A yield takes long in a busy process and leaves the CPU caches
/// cold.
const CYCLES_PER_YIELD: usize = 32;
/// Changed pods between yields. At start, all pods of the cluster have changed.
const PODS_PER_YIELD: usize = 256;
/// The timeout of one API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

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
    let shutdown = context.shutdown.clone();
    for profile in settings.profiles.iter() {
        metrics::create_series(&profile.name);
    }

    let mut runner = Runner::start(context, settings);
    let resources: Arc<dyn Collector> = Arc::new(PodResources(runner.pods.clone()));
    POD_RESOURCES.add_collector(Arc::downgrade(&resources));
    shutdown.run_until_cancelled(runner.run()).await;

    metrics::set_pending(PendingCounts::default());
    // No binding may land after the next leader has started scheduling.
    runner.requests.join_all().await;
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
    requests: JoinSet<Outcome>,
    /// Pods that wait for volume provisioning, which may take long. At shutdown the next scheduler starts them over.
    preparing: JoinSet<Outcome>,
    /// The attempts whose binding is in progress. The queue may forget a pod before its binding returns.
    attempts: BTreeMap<ObjectKey, Attempt>,
    scheduler: Scheduler,
}

impl Runner {
    fn start(context: Context, settings: Settings) -> Runner {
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
                && !update_matters(old, new)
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

        let recorder = |name: &str| (name.to_owned(), Recorder::new(&context, name, None));
        Runner {
            recorders: settings.profiles.iter().map(|profile| recorder(&profile.name)).collect(),
            requests: JoinSet::new(),
            preparing: JoinSet::new(),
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

    async fn run(&mut self) {
        // With only some of the pods known, a full node would seem to have capacity.
        self.nodes.synced().await;
        self.namespaces.synced().await;
        self.budgets.synced().await;
        self.services.synced().await;
        self.storage.wait_for_sync().await;
        self.pods.synced().await;

        loop {
            self.apply_changes().await;
            while let Some(outcome) = self.requests.try_join_next().or_else(|| self.preparing.try_join_next())
            {
                self.handle_outcome(outcome);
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
        if self.requests.len() >= MAX_IN_FLIGHT {
            return false;
        }

        let entropy = &self.context.entropy;
        let pick = |bound: usize| usize::try_from(entropy.below(bound as u64)).unwrap_or(0);
        let started = Instant::now();
        let Some(action) = self.scheduler.next(now, pick) else { return false };

        self.record_cycle(&action, started);
        match Announcement::of(&action) {
            Some(announcement) => self.announce(announcement, action),
            None => self.start_action(action),
        }
        true
    }

    fn announce(&mut self, announcement: Announcement, action: Action) {
        let client = self.context.client.clone();
        self.requests.spawn_boxed(async move {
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
                return self.handle_outcome(Ok(Outcome::Bind { key, pending, node, result: Err(error) }));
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
        let keys = self.dirty.take();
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
            self.scheduler.pod_changed(key, self.pods.get(key), now);
            if (done + 1).is_multiple_of(PODS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits for a change, a response or a deadline.
    async fn wait_for_work(&mut self) {
        let due = self.scheduler.next_due();
        let deadline = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };

        let finished = tokio::select! {
            biased;
            () = self.dirty.changed.notified() => None,
            Some(outcome) = self.requests.join_next() => Some(outcome),
            Some(outcome) = self.preparing.join_next() => Some(outcome),
            () = deadline => None,
        };

        if let Some(outcome) = finished {
            self.handle_outcome(outcome);
        }
    }

    /// Starts the requests of an action. A binding has up to three stages: ResourceClaims, PVCs and then the pod. The
    /// outcome of each starts the next.
    fn start_action(&mut self, action: Action) {
        match action {
            Action::Bind { key, pending, node, volumes, claims } if !claims.is_empty() => {
                let writer = self.claim_writer.clone();
                self.requests.spawn_boxed(async move {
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
                self.preparing.spawn_boxed(async move {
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
        self.requests.spawn_boxed(async move {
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
            self.requests.spawn_boxed(async move {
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
        let written = write.map(|write| (self.condition(&report, &write), write));
        let client = self.context.client.clone();
        let now = Time(self.context.clock.now());

        self.requests.spawn_boxed(async move {
            let all = async {
                let outcome = match written {
                    None => ReportOutcome::Unchanged,
                    Some((condition, write)) => {
                        let version = write_condition(client.clone(), &report, &write, &condition).await?;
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

    fn condition(&self, report: &Report, write: &ConditionWrite) -> PodCondition {
        // A new reason or message is no transition, as in upstream's `UpdatePodCondition`.
        let before = write.before.as_ref().filter(|before| before.status == "False");
        let since = before.and_then(|before| before.last_transition_time.clone());
        PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some(report.reason.to_owned()),
            message: Some(report.message.clone()),
            last_transition_time: Some(since.unwrap_or_else(|| Time(self.context.clock.now()))),
            observed_generation: report.pending.pod.metadata.generation,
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
                self.preparing.spawn_boxed(async move {
                    let result = writer.await_binding_conditions(&pending.pod, unready).await;
                    let reserved = ReserveOutcome { writes: Vec::new(), unready: Vec::new(), result };
                    Outcome::Reserved { key, pending, node, volumes, reserved }
                });
            }
            result => self.handle_outcome(Ok(Outcome::Bind { key, pending, node, result })),
        }
    }

    fn handle_outcome(&mut self, outcome: Result<Outcome, JoinError>) {
        let now = Instant::now();
        if let Ok(Outcome::Bind { key, pending, result, .. }) = &outcome
            && let Some(attempt) = self.attempts.remove(key)
        {
            attempt.finish(&pending.profile.name, result.is_ok(), now);
        }

        match outcome {
            Ok(Outcome::Announced { action, is_required, result }) => {
                self.continue_after_announcement(*action, is_required, result)
            }
            Ok(Outcome::Reserved { key, pending, node, volumes, reserved }) => {
                self.continue_after_reserve(key, pending, node, volumes, reserved)
            }
            Ok(Outcome::Released { result: Ok(()), .. }) => {}
            Ok(Outcome::Released { claim, result: Err(error) }) => {
                tracing::warn!(%claim, %error, "failed to release ResourceClaim");
                self.scheduler.dra_mut().retry_pods_of(&claim);
            }
            Ok(Outcome::Prepared { key, pending, node }) => self.bind(key, pending, node),
            Ok(Outcome::Bind { key, pending, node, result: Ok(()) }) => {
                self.scheduler.bind_succeeded(&key, pending.uid());
                let text = format!("Successfully assigned {key} to {node}");
                self.record_event(&pending, &pending.pod, EventType::Normal, "Scheduled", &text);
            }
            Ok(Outcome::Bind { key, pending, node, result: Err(error) }) => {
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
            Ok(Outcome::Report { report, outcome }) => self.scheduler.report_finished(&report, outcome, now),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Requests are only cancelled when the set is dropped.
            Err(error) => tracing::warn!(%error, "a scheduler request was cancelled"),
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
        BindError::Api(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => None,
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

async fn bind(client: kube::Client, key: &ObjectKey, pending: &PendingPod, node: &str) -> kube::Result<()> {
    let api: Api<PartialPod> = Api::namespaced(client, &key.namespace);
    let binding = Binding {
        metadata: ObjectMeta {
            name: Some(key.name.clone()),
            namespace: Some(key.namespace.clone()),
            uid: pending.pod.metadata.uid.clone(),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            ..ObjectReference::default()
        },
    };

    let parameters = PostParams::default();
    let bound = api.create_subresource::<_, ()>("binding", &key.name, &parameters, &binding).await;
    match bound {
        Ok(()) => Ok(()),
        Err(error) if !may_have_succeeded(&error) => Err(error),
        // Keep the node's capacity reserved until the outcome is known.
        Err(error) => match api.get_opt(&key.name).await? {
            Some(pod) if pod.metadata.uid == pending.pod.metadata.uid && status::node_name(&pod) == node => {
                Ok(())
            }
            _ => Err(error),
        },
    }
}

/// Whether a request that failed may have been carried out.
fn may_have_succeeded(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500)
}

/// Writes the condition with a resourceVersion precondition, and returns the new resourceVersion. Any write in between,
/// especially a binding, is a conflict.
async fn write_condition(
    client: kube::Client,
    report: &Report,
    write: &ConditionWrite,
    condition: &PodCondition,
) -> kube::Result<Option<String>> {
    let api: Api<PartialPod> = Api::namespaced(client, &report.key.namespace);
    let mut patch = json!({
        "metadata": {"uid": report.pending.pod.metadata.uid, "resourceVersion": write.version},
        "status": {"conditions": [condition]},
    });
    if let Some(node) = &write.nominated {
        // In a patch, null removes the field.
        patch["status"]["nominatedNodeName"] =
            if node.is_empty() { Value::Null } else { node.as_str().into() };
    }

    let patch = Patch::Strategic(patch);
    let pod = api.patch_status(&report.key.name, &PatchParams::default(), &patch).await?;
    Ok(pod.metadata.resource_version)
}

/// Sets a victim's `DisruptionTarget` condition and deletes it. A pod that is already deleted or replaced is a success.
async fn evict(
    client: kube::Client,
    victim: &PartialPod,
    scheduler_name: &str,
    now: &Time,
) -> kube::Result<()> {
    let key = ObjectKey::of(victim);
    let uid = &victim.metadata.uid;
    let api: Api<PartialPod> = Api::namespaced(client, &key.namespace);
    let is_gone =
        |error: &kube::Error| matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409));

    // The condition comes first, so that a Job's failure policy can tell the preemption from a failure.
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTION_REASON, "lastTransitionTime": now,
        "observedGeneration": victim.metadata.generation,
        "message": format!("{scheduler_name}: preempting to accommodate a higher priority pod"),
    });
    let patch = Patch::Strategic(json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}}));
    match api.patch_status(&key.name, &PatchParams::default(), &patch).await {
        Err(error) if is_gone(&error) => return Ok(()),
        Err(error) => return Err(error),
        Ok(_) => {}
    }

    let preconditions = Preconditions { uid: uid.clone(), resource_version: None };
    match api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await {
        Err(error) if is_gone(&error) => Ok(()),
        deleted => deleted,
    }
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
