//! The scheduler's state machine. It is pure except for the random numbers that break ties: it returns an [`Action`],
//! and [`crate::run`] performs it and reports the result.
//!
//! A pod is assumed on its node from the decision on, so the next cycle sees it. An update of the pod without the
//! binding is older than our own write and is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, PodCondition};
use k8s_openapi::api::resource::v1::ResourceClaim;
use pod_rules::labels::Labels;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use tokio::time::Instant;

use crate::cache::{Placement, SchedulerCache};
use crate::decide::{Decision, FitError, decide_with, find_feasible_slots};
use crate::dra::{self, DynamicResources, Reservation, Shortfall};
use crate::inter_pod::InterPodState;
use crate::metrics::{
    PREEMPTION_ATTEMPTS, PREEMPTION_VICTIMS, PendingCounts, VOLUME_DURATION, record_extension_point,
};
use crate::nominations::{NominatedSlots, Nomination, Nominations};
use crate::panics::{blame, try_step};
use crate::pod_info::{PendingPod, PodInfo};
use crate::preempt::{self, Budget, Budgets, Preemption, Victim};
use crate::profile::{Plugin, Profile, Profiles};
use crate::queue::{Backoff, Queue, QueueLengths, QueueingHint};
use crate::volumes::{Choice, Volumes};
use crate::wake::ClusterChanges;

/// The settings from a `KubeSchedulerConfiguration`.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The scheduler profiles.
    pub profiles: Profiles,
    /// The pod backoff.
    pub backoff: Backoff,
}

/// The result of [`Scheduler::next`].
#[derive(Clone, Debug)]
pub enum Action {
    /// Bind the pod, then call [`Scheduler::bind_succeeded`] or [`Scheduler::bind_failed`].
    Bind {
        /// The pod.
        key: ObjectKey,
        /// As it was when this was decided.
        pending: Arc<PendingPod>,
        /// Name of the node.
        node: String,
        /// The PVC bindings that must complete first.
        volumes: Vec<Choice>,
        /// The ResourceClaim reservations that must be written first.
        claims: Vec<Reservation>,
    },
    /// Report that the pod is unschedulable.
    Report(Report),
    /// Report the pod and, once its nominated node is written, delete the victims. The outcome of both goes to
    /// [`Scheduler::report_finished`].
    Preempt {
        /// The event and condition.
        report: Report,
        /// The pods to delete.
        victims: Vec<Victim>,
        /// Name of the node.
        node: String,
    },
}

impl Action {
    /// The pod that it is about.
    pub(crate) fn pod(&self) -> &Arc<PartialPod> {
        match self {
            Action::Bind { pending, .. } => &pending.pod,
            Action::Report(report) | Action::Preempt { report, .. } => &report.pending.pod,
        }
    }
}

/// The event and condition for a pod that was not scheduled.
#[derive(Clone, Debug)]
pub struct Report {
    /// The pod.
    pub key: ObjectKey,
    /// As it was when this was decided.
    pub pending: Arc<PendingPod>,
    /// Reason of the condition.
    pub reason: &'static str,
    /// Message of the event and the condition.
    pub message: String,
    /// The condition to write, unless it is already set. The outcome goes to [`Scheduler::report_finished`].
    pub write: Option<ConditionWrite>,
    /// A ResourceClaim that the pod gives up, because its devices are on nodes where the pod cannot run, or because
    /// an earlier attempt created it.
    pub release: Option<Arc<ResourceClaim>>,
}

/// A conditional write of the `PodScheduled` condition.
#[derive(Clone, Debug)]
pub struct ConditionWrite {
    /// The resourceVersion precondition.
    pub version: Option<String>,
    /// The current condition.
    pub before: Option<PodCondition>,
    /// The new nominated node: empty clears it, `None` leaves it unchanged.
    pub nominated: Option<String>,
}

/// The result of writing a condition.
#[derive(Clone, Debug)]
pub enum ReportOutcome {
    /// The pod has it now.
    Written {
        /// The `PodScheduled` condition.
        condition: PodCondition,
        /// The pod's resourceVersion after the write.
        version: Option<String>,
    },
    /// The pod already had it.
    Unchanged,
    /// The write, or the deletion of a victim, failed: retry.
    Failed,
}

/// The last condition written to a pending pod.
#[derive(Debug)]
struct WrittenCondition {
    uid: String,
    version: Option<String>,
    condition: PodCondition,
}

/// The scheduler cache and the scheduling queue.
#[derive(Debug, Default)]
pub struct Scheduler {
    profiles: Profiles,
    cache: SchedulerCache,
    queue: Queue,
    /// What has changed since the last [`Scheduler::requeue_pods`].
    changes: ClusterChanges,
    /// Pods whose nomination was taken or whose nominated node changed since then.
    displaced: BTreeSet<ObjectKey>,
    written: BTreeMap<ObjectKey, WrittenCondition>,
    nominations: Nominations,
    budgets: Budgets,
    /// This scheduler's pods that have scheduling gates, which keep them out of the queue.
    gated: BTreeSet<ObjectKey>,
    /// The pods whose reading has panicked since the last [`Scheduler::take_unreadable`].
    unreadable: Vec<Arc<PartialPod>>,
}

impl Scheduler {
    /// A scheduler without nodes or pods.
    pub fn new(settings: Settings) -> Scheduler {
        let Settings { profiles, backoff } = settings;
        Scheduler { profiles, queue: Queue::new(backoff), ..Scheduler::default() }
    }

    /// The scheduler cache.
    pub fn cache(&self) -> &SchedulerCache {
        &self.cache
    }

    /// The scheduling queue.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    pub(crate) fn pending_counts(&self) -> PendingCounts {
        let QueueLengths { active, backoff, unschedulable, .. } = self.queue.lengths();
        PendingCounts { active, backoff, unschedulable, gated: self.gated.len() }
    }

    /// Adds, updates or removes a node.
    pub fn node_changed(&mut self, name: &str, node: Option<Arc<Node>>) {
        match node {
            Some(node) => {
                self.changes.has_first_node |= self.cache.node_count() == 0;
                let Some((slot, before)) = self.cache.set_node(name, node) else { return };
                let earliest = self.changes.improved.entry(slot).or_default();
                *earliest = earliest.take().or(before);
            }
            None => self.cache.remove_node(name),
        }

        // Even a removal can help: the node may have been the emptiest domain of a spread constraint.
        self.changes.movements.topology_changed();
        // If the node has become unusable, its nominees must preempt elsewhere.
        self.displaced.extend(self.nominations.on_node(name).map(|(key, _)| key.clone()));
    }

    /// Adds, updates or removes a pod.
    pub fn pod_changed(&mut self, key: &ObjectKey, pod: Option<Arc<PartialPod>>, now: Instant) {
        self.gated.remove(key);
        let Some(pod) = pod.filter(|pod| !status::is_terminal(pod)) else {
            self.leave_node(key);
            self.leave_queue(key);
            return;
        };

        let uid = pod.metadata.uid.as_deref().unwrap_or("");
        let node = status::node_name(&pod);
        if !node.is_empty() {
            self.leave_queue(key);
            if let Some(info) = self.read_pod(&pod, || PodInfo::of(&pod)) {
                self.add_to_node(key, uid, node, info, false);
            }
            return;
        }

        match self.cache.placement(key) {
            // The informer has not yet seen our binding. Upstream skips such a pod in `skipPodSchedule`.
            Some(Placement { uid: known, assumed: true }) if known == uid => return,
            Some(_) => self.leave_node(key),
            None => {}
        }

        if let Some(profile) = self.profile_of(&pod).cloned() {
            let Some(pending) = self.read_pod(&pod, || Arc::new(PendingPod::of(pod.clone(), profile))) else {
                return;
            };
            self.follow_nomination(key, &pending);
            self.queue.add_or_update(key.clone(), pending, now);
        } else {
            self.leave_queue(key);
            if let Some(spec) = &pod.spec
                && spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty())
                && self.profiles.get(spec.scheduler_name.as_deref().unwrap_or("")).is_some()
            {
                self.gated.insert(key.clone());
            }
        }
    }

    /// Reading a pod changes nothing, so the scheduler can go on after a panic in it.
    fn read_pod<T>(&mut self, pod: &Arc<PartialPod>, read: impl FnOnce() -> T) -> Option<T> {
        let result = try_step("read", pod, read);
        if result.is_err() {
            self.unreadable.push(pod.clone());
        }
        result.ok()
    }

    /// The pods that [`Scheduler::pod_changed`] has left out, because reading them panicked.
    pub(crate) fn take_unreadable(&mut self) -> Vec<Arc<PartialPod>> {
        std::mem::take(&mut self.unreadable)
    }

    /// The profile of an unbound pod, if this scheduler should schedule it now.
    fn profile_of(&self, pod: &PartialPod) -> Option<&Arc<Profile>> {
        let spec = pod.spec.as_ref()?;
        let gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        if gated || status::is_deleting(pod) {
            return None;
        }

        let profile = self.profiles.get(spec.scheduler_name.as_deref().unwrap_or(""))?;
        // As with a scheduling gate nothing is reported: the resource claim controller is about to update the pod.
        if profile.has_filter(Plugin::DynamicResources) && dra::awaits_generated_claim(pod) {
            return None;
        }
        Some(profile)
    }

    /// Takes over a pod's `nominatedNodeName` when it changes. Otherwise the nomination in memory is the newer one.
    fn follow_nomination(&mut self, key: &ObjectKey, pending: &Arc<PendingPod>) {
        let previous = self.queue.pending(key).filter(|previous| previous.uid() == pending.uid());
        let node = if previous.is_some_and(|previous| previous.nominated_node() == pending.nominated_node()) {
            self.nominations.node_of(key).map(str::to_owned)
        } else {
            pending.nominated_node().map(str::to_owned)
        };

        match node {
            Some(node) => self.set_nomination(key, &node, pending.clone()),
            None => self.clear_nomination(key),
        }
    }

    fn set_nomination(&mut self, key: &ObjectKey, node: &str, pending: Arc<PendingPod>) {
        let previous = self.nominations.insert(key, node, pending);
        self.release_reserved(previous.filter(|previous| previous.node != node));
    }

    fn clear_nomination(&mut self, key: &ObjectKey) {
        let previous = self.nominations.remove(key);
        self.release_reserved(previous);
    }

    /// Offers the capacity that a nomination reserved to the waiting pods.
    fn release_reserved(&mut self, nomination: Option<Nomination>) {
        let Some(Nomination { node, pending }) = nomination else { return };
        self.changes.movements.record_departure(&pending.info);
        self.capacity_freed(self.cache.slot(&node));
    }

    fn add_to_node(&mut self, key: &ObjectKey, uid: &str, node: &str, info: PodInfo, assumed: bool) {
        match self.cache.pod_infos_on(key, uid, node) {
            // Most updates, such as the start of a pod, help no other pod.
            Some(before) => {
                if before.identity != info.identity {
                    self.changes.movements.record_departure(before);
                    self.changes.movements.record_arrival(&info);
                }
                if info.has_shrunk_from(before) {
                    self.capacity_freed(self.cache.slot(node));
                }
            }
            None => {
                self.leave_node(key);
                self.changes.movements.record_arrival(&info);
            }
        }

        self.cache.set_pod(key, uid, node, info, assumed);
    }

    fn leave_node(&mut self, key: &ObjectKey) {
        let Some(info) = self.cache.pod_info(key) else { return };
        self.changes.movements.record_departure(info);
        let freed_slot = self.cache.remove_pod(key);
        self.capacity_freed(freed_slot);
    }

    fn capacity_freed(&mut self, slot: Option<usize>) {
        if let Some(slot) = slot {
            self.changes.improved.entry(slot).or_default();
        }
    }

    fn leave_queue(&mut self, key: &ObjectKey) {
        self.queue.remove(key);
        self.written.remove(key);
        self.clear_nomination(key);
    }

    /// Adds, updates or removes a PodDisruptionBudget.
    pub fn budget_changed(&mut self, key: &ObjectKey, budget: Option<Budget>) {
        match budget {
            Some(budget) => {
                self.budgets.insert(key.clone(), budget);
            }
            None => {
                self.budgets.remove(key);
            }
        }
    }

    /// Adds, updates or removes a namespace.
    pub fn namespace_changed(&mut self, name: &str, labels: Option<Labels>) {
        if self.cache.pod_index_mut().set_namespace(name, labels) {
            self.changes.movements.topology_changed();
        }
    }

    /// Adds, updates or removes the selector of a Service.
    pub fn service_changed(&mut self, key: &ObjectKey, selector: Option<&Labels>) {
        let has_changed = self.cache.pod_index_mut().set_service(key, selector);
        // Services select the pods of default constraints, which reject nodes only if they are hard.
        if has_changed && self.profiles.iter().any(|profile| !profile.spread.is_empty()) {
            self.changes.movements.topology_changed();
        }
    }

    /// PVCs, PVs and StorageClasses, for updates.
    pub fn volumes_mut(&mut self) -> &mut Volumes {
        self.cache.volumes_mut()
    }

    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub fn dra_mut(&mut self) -> &mut DynamicResources {
        &mut self.cache.dra
    }

    /// Requeues the pods that are due, or that the changes since the last call may help.
    pub fn requeue_pods(&mut self, now: Instant) {
        let changes = ClusterChanges {
            has_volume_changes: self.cache.volumes_mut().take_moved(),
            devices: self.cache.dra.take_changes(now),
            ..std::mem::take(&mut self.changes)
        };
        if !changes.is_empty() {
            self.queue.requeue_unschedulable(now, |pending| {
                blame("requeue", &pending.pod, || changes.hint(&self.cache, &self.nominations, pending))
            });
        }

        for key in std::mem::take(&mut self.displaced) {
            self.queue.wake_one(&key, now, QueueingHint::Retry);
        }
        self.queue.activate_due(now);
    }

    /// The next active pod or, without one, a pod in backoff that fits.
    fn take_next_pod(&mut self, now: Instant) -> Option<(ObjectKey, Arc<PendingPod>)> {
        if let Some(taken) = self.queue.take(now) {
            return Some(taken);
        }

        let cache = &mut self.cache;
        let mut fits = |pending: &PendingPod| {
            cache.begin_cycle(pending);
            let inter_pod = InterPodState::for_filters(cache, pending);
            !find_feasible_slots(cache, pending, &inter_pod, &NominatedSlots::default()).is_empty()
        };
        self.queue.take_early(now, |pending| blame("filter", &pending.pod, || fits(pending)))
    }

    /// The next time at which [`Scheduler::requeue_pods`] has work without an event.
    pub fn next_due(&self) -> Option<Instant> {
        self.queue.next_due()
    }

    /// Runs upstream's `schedulingCycle` for the next pod. `pick(n)` chooses among `n` equally good nodes.
    pub fn next(&mut self, now: Instant, pick: impl FnOnce(usize) -> usize) -> Option<Action> {
        let (key, pending) = self.take_next_pod(now)?;
        let pod = pending.pod.clone();
        Some(blame("schedule", &pod, || self.run_cycle(key, pending, now, pick)))
    }

    fn run_cycle(
        &mut self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        now: Instant,
        pick: impl FnOnce(usize) -> usize,
    ) -> Action {
        self.cache.begin_cycle(&pending);
        let nominated = self.nominations.slots_for(&mut self.cache, &pending);

        match self.filter_and_score(&pending, &nominated) {
            Decision::Assign(best) => {
                let slot = best[pick(best.len()).min(best.len() - 1)];
                self.assume(key, pending, slot)
            }
            Decision::Refuse(fit_error) => {
                let attempt = self.post_filter(&pending, &fit_error);
                self.handle_unschedulable(key, pending, &fit_error, attempt, now)
            }
        }
    }

    /// Assumes a pod on its node, with its volumes and devices.
    fn assume(&mut self, key: ObjectKey, pending: Arc<PendingPod>, slot: usize) -> Action {
        let node = self.cache.node_name(slot).to_owned();

        let started = (!pending.info.claims.is_empty()).then(Instant::now);
        // The filter made the same choice, and nothing has changed since.
        let chosen = self.cache.node(slot).map(|node| self.cache.volumes().choose(&pending, node));
        let volumes = chosen.and_then(Result::ok).unwrap_or_default();
        self.cache.volumes_mut().assume(&volumes, &node);
        if let Some(started) = started {
            VOLUME_DURATION.with(["assume"]).observe_duration(started.elapsed());
        }

        let mut claims = Vec::new();
        if self.cache.needs_devices(&pending)
            && let Some(target) = self.cache.node(slot).cloned()
        {
            claims = self.cache.dra.assume(&pending.pod, &target);
        }

        self.add_to_node(&key, pending.uid(), &node, pending.info.clone(), true);
        let nomination = self.nominations.remove(&key);
        self.release_reserved(nomination.filter(|nomination| nomination.node != node));
        self.queue.mark_assumed(&key);
        Action::Bind { key, pending, node, volumes, claims }
    }

    /// Finds the best nodes, and records the durations of both extension points.
    fn filter_and_score(&self, pending: &PendingPod, nominated: &NominatedSlots) -> Decision {
        let profile = &pending.profile.name;
        let mut point = "Filter";
        let mut started = Instant::now();
        let decision = decide_with(&self.cache, pending, nominated, || {
            started = record_extension_point(point, profile, "Success", started);
            point = "Score";
        });

        // As upstream's, the status of Filter is Success even if no node is feasible.
        record_extension_point(point, profile, "Success", started);
        decision
    }

    /// Looks for pods to preempt.
    fn post_filter(&mut self, pending: &PendingPod, fit_error: &FitError) -> Preemption {
        let started = Instant::now();
        let attempt = preempt::find_victims(
            &mut self.cache,
            pending,
            &fit_error.nodes,
            &self.budgets,
            &self.nominations,
        );

        let status = match &attempt {
            Preemption::Off => return attempt,
            Preemption::Victims { victims, .. } => {
                PREEMPTION_VICTIMS.with([]).observe(victims.len() as f64);
                "Success"
            }
            Preemption::NotEligible(_) | Preemption::Hopeless(_) => "Unschedulable",
        };
        PREEMPTION_ATTEMPTS.with([]).inc();
        record_extension_point("PostFilter", &pending.profile.name, status, started);
        attempt
    }

    /// Takes a node from its nominees of lower priority (upstream's `getLowerPriorityNominatedPods`), which may no longer
    /// fit there. Their next attempt rewrites their status.
    fn displace_nominees(&mut self, node: &str, priority: i32) {
        let lower = self.nominations.on_node(node).filter(|(_, nominee)| nominee.info.priority < priority);
        let lower: Vec<ObjectKey> = lower.map(|(key, _)| key.clone()).collect();
        for key in lower {
            self.clear_nomination(&key);
            self.displaced.insert(key);
        }
    }

    fn handle_unschedulable(
        &mut self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        fit_error: &FitError,
        attempt: Preemption,
        now: Instant,
    ) -> Action {
        let (reason, message) = match fit_error.shortfalls().next() {
            Some(Shortfall::Error(error)) if !matches!(attempt, Preemption::Victims { .. }) => {
                ("SchedulerError", format!("running \"DynamicResources\" filter plugin: {error}"))
            }
            _ => ("Unschedulable", fit_error.message(&pending, &attempt)),
        };
        let mut report = self.build_report(key, pending, reason, message);

        match attempt {
            Preemption::Victims { slot, victims } => {
                let node = self.cache.node_name(slot).to_owned();
                self.displace_nominees(&node, report.pending.info.priority);
                self.set_nomination(&report.key, &node, report.pending.clone());
                self.nominate(&mut report, &node);
                return Action::Preempt { report, victims, node };
            }
            // Its victims are still terminating, or something other than preemption nominated it.
            Preemption::Off | Preemption::NotEligible(_)
                if self.nominations.node_of(&report.key).is_some() => {}
            Preemption::Off | Preemption::NotEligible(_) | Preemption::Hopeless(_) => {
                self.clear_nomination(&report.key);
                self.nominate(&mut report, "");
            }
        }

        report.release = fit_error.shortfalls().find_map(|shortfall| match shortfall {
            Shortfall::Unavailable(claim) => self.cache.dra.releasable(&report.pending.pod, claim),
            _ => None,
        });
        if report.release.is_none() && self.cache.needs_devices(&report.pending) {
            report.release = self.cache.dra.leftover_claim(&report.pending.pod);
        }

        // With a write, the pod stays in flight until `report_finished`.
        if report.write.is_none() {
            self.requeue_reported(&report, now);
        }
        Action::Report(report)
    }

    /// Adds the nominated node to a report, unless the pod's status already has it.
    fn nominate(&self, report: &mut Report, node: &str) {
        if report.pending.nominated_node().unwrap_or("") == node {
            return;
        }

        let (version, before) = self.latest_condition(&report.key, &report.pending);
        let write = report.write.get_or_insert(ConditionWrite { version, before, nominated: None });
        write.nominated = Some(node.to_owned());
    }

    /// The latest known `PodScheduled` condition of a pod, and the resourceVersion that has it.
    fn latest_condition(
        &self,
        key: &ObjectKey,
        pending: &PendingPod,
    ) -> (Option<String>, Option<PodCondition>) {
        let number =
            |version: &Option<String>| version.as_deref().and_then(|version| version.parse::<u64>().ok());
        let seen = &pending.pod.metadata.resource_version;

        // The informer may not have delivered our own last write yet.
        if let Some(written) = self.written.get(key)
            && written.uid == pending.uid()
            && number(&written.version) > number(seen)
        {
            return (written.version.clone(), Some(written.condition.clone()));
        }
        (seen.clone(), status::condition(&pending.pod, "PodScheduled").cloned())
    }

    fn build_report(
        &self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        reason: &'static str,
        message: String,
    ) -> Report {
        let (version, before) = self.latest_condition(&key, &pending);
        let same = before.as_ref().is_some_and(|before| {
            before.status == "False"
                && before.reason.as_deref() == Some(reason)
                && before.message.as_deref() == Some(&message)
        });

        let write = if same { None } else { Some(ConditionWrite { version, before, nominated: None }) };
        Report { key, pending, reason, message, write, release: None }
    }

    /// Records an assumed pod as this scheduler has written it, so that a failed binding can undo its nomination.
    pub(crate) fn pod_announced(&mut self, key: &ObjectKey, pod: Arc<PartialPod>, now: Instant) {
        if let Some(known) = self.queue.pending(key)
            && known.pod.metadata.uid == pod.metadata.uid
        {
            let profile = known.profile.clone();
            self.queue.add_or_update(key.clone(), Arc::new(PendingPod::of(pod, profile)), now);
        }
    }

    /// Records a successful binding. The informer will confirm it.
    pub fn bind_succeeded(&mut self, key: &ObjectKey, uid: &str) {
        if self.queue.pending(key).is_some_and(|pending| pending.uid() == uid) {
            self.leave_queue(key);
        }
    }

    /// Records a failed or unconfirmed binding: forgets the assumed pod and retries it later. With `message`, returns a
    /// report.
    pub fn bind_failed(
        &mut self,
        key: &ObjectKey,
        uid: &str,
        message: Option<String>,
        now: Instant,
    ) -> Option<Report> {
        if self.cache.placement(key) == Some(Placement { uid, assumed: true }) {
            self.leave_node(key);
        }

        let pending = self.queue.pending(key).filter(|pending| pending.uid() == uid)?.clone();
        let mut report =
            message.map(|message| self.build_report(key.clone(), pending, "SchedulerError", message));
        if let Some(report) = &mut report {
            // The nomination ended when the pod was assumed.
            self.nominate(report, "");
        }

        if report.as_ref().is_none_or(|report| report.write.is_none()) {
            self.queue.retry_after_backoff(key, now);
        }
        report
    }

    /// Records the result of writing a condition.
    pub fn report_finished(&mut self, report: &Report, outcome: ReportOutcome, now: Instant) {
        let key = &report.key;
        let uid = report.pending.uid();
        if self.queue.pending(key).is_none_or(|pending| pending.uid() != uid) {
            return;
        }

        match outcome {
            ReportOutcome::Written { condition, version } => {
                self.written
                    .insert(key.clone(), WrittenCondition { uid: uid.to_owned(), version, condition });
                self.requeue_reported(report, now);
            }
            ReportOutcome::Unchanged => self.requeue_reported(report, now),
            ReportOutcome::Failed => self.queue.retry_after_backoff(key, now),
        }
    }

    /// An unschedulable pod waits for a cluster event. No event announces the end of an error, so that is retried.
    fn requeue_reported(&mut self, report: &Report, now: Instant) {
        if report.reason == "Unschedulable" {
            self.queue.mark_unschedulable(&report.key, now);
        } else {
            self.queue.retry_after_backoff(&report.key, now);
        }
    }
}
