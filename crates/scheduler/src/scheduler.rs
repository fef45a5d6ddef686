//! The scheduler's state machine. It is pure except for the random numbers that break ties: it returns an [`Action`],
//! and [`crate::run`] performs it and reports the result.
//!
//! A pod is assumed on its node from the decision on, so the next cycle sees it. An update of the pod without the
//! binding is older than our own write and is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use component::ObjectKey;
use k8s_openapi::api::core::v1::{Node, PodCondition};
use k8s_openapi::api::resource::v1::ResourceClaim;
use pod_rules::labels::Labels;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use tokio::time::Instant;

use crate::cache::{Placement, SchedulerCache};
use crate::decide::{Decision, FitError, decide_with, search};
use crate::dra::{self, DynamicResources, Reservation, Shortfall};
use crate::filter::{QueueingHint, help};
use crate::inter_pod::InterPodState;
use crate::metrics::{PREEMPTION_ATTEMPTS, PREEMPTION_VICTIMS, VOLUME_DURATION, record_extension_point};
use crate::movements::Movements;
use crate::pod_info::{PendingPod, PodInfo};
use crate::preempt::{self, Budget, Budgets, Preemption, Victim};
use crate::profile::{Plugin, Profile, Profiles};
use crate::queue::{Backoff, Queue};
use crate::volumes::{Choice, Volumes};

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
    /// Bind the pod, then call [`Scheduler::bound`] or [`Scheduler::bind_failed`].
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
    /// [`Scheduler::reported`].
    Preempt {
        /// The event and condition.
        report: Report,
        /// The pods to delete.
        victims: Vec<Victim>,
        /// Name of the node.
        node: String,
    },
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
    /// The condition to write, unless it is already set. The outcome goes to [`Scheduler::reported`].
    pub write: Option<Write>,
    /// A ResourceClaim that the pod gives up, because its devices are on nodes where the pod cannot run.
    pub release: Option<Arc<ResourceClaim>>,
}

/// A conditional write of the `PodScheduled` condition.
#[derive(Clone, Debug)]
pub struct Write {
    /// The resourceVersion precondition.
    pub version: Option<String>,
    /// The current condition.
    pub before: Option<PodCondition>,
    /// The new nominated node: empty clears it, `None` leaves it unchanged.
    pub nominated: Option<String>,
}

/// The result of writing a condition.
#[derive(Clone, Debug)]
pub enum Reported {
    /// Written, giving this resourceVersion of the pod.
    Written(PodCondition, Option<String>),
    /// The pod already had it.
    Known,
    /// The write, or the deletion of a victim, failed: retry.
    Failed,
}

/// The last condition written to a pending pod.
#[derive(Debug)]
struct Written {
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
    /// Slots that may have gained capacity since the last requeue, with the node's previous state if it changed.
    improved: BTreeMap<usize, Option<Arc<Node>>>,
    /// Whether there were no nodes at the last requeue.
    deserted: bool,
    /// The changes since then that pods with inter-pod constraints may be waiting for.
    movements: Movements,
    written: BTreeMap<ObjectKey, Written>,
    /// Pods that wait for their victims to terminate, with their nominated nodes.
    nominated: BTreeMap<ObjectKey, (String, Arc<PendingPod>)>,
    budgets: Budgets,
    /// This scheduler's pods that have scheduling gates, which keep them out of the queue.
    gated: BTreeSet<ObjectKey>,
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

    /// The numbers of active, backing-off, unschedulable and gated pods.
    pub(crate) fn pending_counts(&self) -> [usize; 4] {
        let [active, backoff, unschedulable, _] = self.queue.lengths();
        [active, backoff, unschedulable, self.gated.len()]
    }

    /// Adds, updates or removes a node.
    pub fn node_changed(&mut self, name: &str, node: Option<Arc<Node>>) {
        match node {
            Some(node) => {
                self.deserted |= self.cache.present() == 0;
                if let Some((slot, before)) = self.cache.set_node(name, node) {
                    let known = self.improved.entry(slot).or_default();
                    *known = known.take().or(before);
                    self.movements.everything();
                }
            }
            None => self.cache.remove_node(name),
        }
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
            self.place(key, uid, node, PodInfo::of(&pod), false);
            return;
        }
        match self.cache.placement(key) {
            Some(Placement { uid: known, assumed: true }) if known == uid => return,
            Some(_) => self.leave_node(key),
            None => {}
        }
        if let Some(profile) = self.profile_of(&pod).cloned() {
            let pending = Arc::new(PendingPod::of(pod, profile));
            match pending.nominated() {
                Some(node) => drop(self.nominated.insert(key.clone(), (node.to_owned(), pending.clone()))),
                None => drop(self.nominated.remove(key)),
            }
            self.queue.offer(key.clone(), pending, now);
        } else {
            self.leave_queue(key);
            let gated =
                pod.spec.as_ref().filter(|spec| spec.scheduling_gates.iter().flatten().next().is_some());
            if gated
                .is_some_and(|spec| self.profiles.get(spec.scheduler_name.as_deref().unwrap_or("")).is_some())
            {
                self.gated.insert(key.clone());
            }
        }
    }

    /// The profile of an unbound pod, if this scheduler should schedule it now.
    fn profile_of(&self, pod: &PartialPod) -> Option<&Arc<Profile>> {
        let spec = pod.spec.as_ref()?;
        let gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        let waits = !gated && !status::is_deleting(pod);
        let profile = self.profiles.get(spec.scheduler_name.as_deref().unwrap_or("")).filter(|_| waits);
        // As with a scheduling gate nothing is reported: the resource claim controller is about to update the pod.
        profile.filter(|profile| {
            !(profile.has_filter(Plugin::DynamicResources) && dra::awaits_generated_claim(pod))
        })
    }

    fn place(&mut self, key: &ObjectKey, uid: &str, node: &str, usage: PodInfo, assumed: bool) {
        self.movements.pod(self.cache.usage(key));
        self.movements.pod(Some(&usage));
        let left = self.cache.place(key, uid, node, usage, assumed);
        self.capacity_freed(left);
    }

    fn leave_node(&mut self, key: &ObjectKey) {
        self.movements.pod(self.cache.usage(key));
        let left = self.cache.remove_pod(key);
        self.capacity_freed(left);
    }

    fn capacity_freed(&mut self, slot: Option<usize>) {
        if let Some(slot) = slot {
            self.improved.entry(slot).or_default();
        }
    }

    fn leave_queue(&mut self, key: &ObjectKey) {
        self.queue.remove(key);
        self.written.remove(key);
        if let Some((node, _)) = self.nominated.remove(key) {
            // The capacity that was reserved for it is free again.
            let slot = self.cache.slot(&node);
            self.capacity_freed(slot);
            self.movements.everything();
        }
    }

    /// Adds, updates or removes a PodDisruptionBudget.
    pub fn budget_changed(&mut self, key: &ObjectKey, budget: Option<Budget>) {
        match budget {
            Some(budget) => drop(self.budgets.insert(key.clone(), budget)),
            None => drop(self.budgets.remove(key)),
        }
    }

    /// Adds, updates or removes a namespace.
    pub fn namespace_changed(&mut self, name: &str, labels: Option<Labels>) {
        if self.cache.pod_index_mut().set_namespace(name, labels) {
            self.movements.everything();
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
    pub fn wake(&mut self, now: Instant) {
        let improved = std::mem::take(&mut self.improved);
        let least =
            if std::mem::take(&mut self.deserted) { QueueingHint::NewReason } else { QueueingHint::None };
        let volumes_moved = self.cache.volumes_mut().take_moved();
        let movements = std::mem::take(&mut self.movements);
        let moved = !movements.is_empty() || !improved.is_empty();
        let devices = self.cache.dra.take_changes(now);
        if moved || volumes_moved || !devices.is_empty() {
            let cache = &self.cache;
            self.queue.wake(now, |pending| {
                let claims = (volumes_moved && !pending.usage.claims.is_empty())
                    || (pending.claims_devices && devices.affect(&pending.pod));
                let relational = pending.is_relational();
                if claims
                    || (relational && movements.concern(pending, cache.pod_index()))
                    || (moved && cache.volumes().is_exclusive(pending))
                {
                    return QueueingHint::Fits;
                }
                let inter_pod = match relational && !improved.is_empty() {
                    true => InterPodState::of(cache, pending),
                    false => InterPodState::default(),
                };
                let helps = improved
                    .iter()
                    .map(|(slot, before)| help(cache, *slot, before.as_deref(), pending, &inter_pod));
                helps.fold(least, QueueingHint::max)
            });
        }
        self.queue.promote(now);
    }

    /// The next active pod or, without one, a pod in backoff that fits.
    fn take(&mut self, now: Instant) -> Option<(ObjectKey, Arc<PendingPod>)> {
        if let Some(taken) = self.queue.take(now) {
            return Some(taken);
        }
        let cache = &mut self.cache;
        let fits = |pending: &PendingPod| {
            cache.learn(pending);
            let inter_pod = InterPodState::of(cache, pending);
            !search(cache, pending, &inter_pod, None).is_empty()
        };
        self.queue.take_early(now, fits)
    }

    /// The next time at which [`Scheduler::wake`] has work without an event.
    pub fn next_due(&self) -> Option<Instant> {
        self.queue.next_due()
    }

    /// Runs a scheduling cycle for the next pod. `pick(n)` chooses among `n` equally good nodes.
    pub fn next(&mut self, now: Instant, pick: impl FnOnce(usize) -> usize) -> Option<Action> {
        let (key, pending) = self.take(now)?;
        let promised = self.nominated.get(&key).and_then(|(node, _)| self.cache.slot(node));
        let reserved = self.reserve(&key, &pending);
        self.cache.learn(&pending);
        let refused = match self.filter_and_score(&pending, promised) {
            Decision::Assign(best) => Err(best),
            Decision::Refuse(refusal) => {
                let attempt = self.post_filter(&pending, &refusal, promised);
                Ok((refusal, attempt))
            }
        };
        for key in &reserved {
            self.cache.remove_pod(key);
        }
        match refused {
            Err(best) => {
                let slot = best[pick(best.len()).min(best.len() - 1)];
                let node = self.cache.name(slot).to_owned();
                let started = (!pending.usage.claims.is_empty()).then(Instant::now);
                // The filter made the same choice, and nothing has changed since.
                let chosen = self.cache.node(slot).map(|node| self.cache.volumes().choose(&pending, node));
                let volumes = chosen.and_then(Result::ok).unwrap_or_default();
                self.cache.volumes_mut().assume(&volumes, &node);
                if let Some(started) = started {
                    VOLUME_DURATION.with(["assume"]).observe_duration(started.elapsed());
                }
                let target = self.cache.node(slot).filter(|_| pending.claims_devices).cloned();
                let claims =
                    target.map(|node| self.cache.dra.assume(&pending.pod, &node)).unwrap_or_default();
                self.place(&key, pending.uid(), &node, pending.usage.clone(), true);
                self.nominated.remove(&key);
                self.queue.assumed(&key);
                Some(Action::Bind { key, pending, node, volumes, claims })
            }
            Ok((refusal, attempt)) => Some(self.refuse(key, pending, &refusal, attempt, now)),
        }
    }

    /// Finds the best nodes, and records the durations of both extension points.
    fn filter_and_score(&self, pending: &PendingPod, promised: Option<usize>) -> Decision {
        let profile = &pending.profile.name;
        let (mut point, mut started) = ("Filter", Instant::now());
        let decision = decide_with(&self.cache, pending, promised, || {
            started = record_extension_point(point, profile, "Success", started);
            point = "Score";
        });
        // As upstream's, the status of Filter is Success even if no node is feasible.
        record_extension_point(point, profile, "Success", started);
        decision
    }

    /// Looks for pods to preempt.
    fn post_filter(
        &mut self,
        pending: &PendingPod,
        refusal: &FitError,
        promised: Option<usize>,
    ) -> Preemption {
        let started = Instant::now();
        let attempt = preempt::attempt(&mut self.cache, pending, &refusal.nodes, &self.budgets, promised);
        let status = match &attempt {
            Preemption::Off => return attempt,
            Preemption::Victims(_, victims) => {
                PREEMPTION_VICTIMS.with([]).observe(victims.len() as f64);
                "Success"
            }
            Preemption::NotEligible(_) | Preemption::Hopeless(_) => "Unschedulable",
        };
        PREEMPTION_ATTEMPTS.with([]).inc();
        record_extension_point("PostFilter", &pending.profile.name, status, started);
        attempt
    }

    /// Temporarily assumes nominated pods of at least the same priority on their nodes, to reserve their capacity.
    fn reserve(&mut self, key: &ObjectKey, pending: &PendingPod) -> Vec<ObjectKey> {
        let mut reserved = Vec::new();
        for (other, (node, waiting)) in &self.nominated {
            let counts = other != key
                && waiting.usage.priority >= pending.usage.priority
                && self.cache.placement(other).is_none();
            if counts {
                self.cache.place(other, waiting.uid(), node, waiting.usage.clone(), true);
                reserved.push(other.clone());
            }
        }
        reserved
    }

    fn refuse(
        &mut self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        refusal: &FitError,
        attempt: Preemption,
        now: Instant,
    ) -> Action {
        let (reason, message) = match refusal.shortfalls().next() {
            Some(Shortfall::Error(error)) if !matches!(attempt, Preemption::Victims(..)) => {
                ("SchedulerError", format!("running \"DynamicResources\" filter plugin: {error}"))
            }
            _ => ("Unschedulable", refusal.message(&pending, &attempt)),
        };
        let mut report = self.report(key, pending, reason, message);
        match attempt {
            Preemption::Victims(slot, victims) => {
                let node = self.cache.name(slot).to_owned();
                self.nominated.insert(report.key.clone(), (node.clone(), report.pending.clone()));
                self.nominate(&mut report, &node);
                return Action::Preempt { report, victims, node };
            }
            // Its victims are still terminating.
            Preemption::NotEligible(_) if self.nominated.contains_key(&report.key) => {}
            Preemption::Off | Preemption::NotEligible(_) | Preemption::Hopeless(_) => {
                self.nominated.remove(&report.key);
                self.nominate(&mut report, "");
                report.release = refusal.shortfalls().find_map(|shortfall| match shortfall {
                    Shortfall::Unavailable(claim) => self.cache.dra.releasable(&report.pending.pod, claim),
                    _ => None,
                });
            }
        }
        if report.write.is_none() {
            self.queue.refused(&report.key, now);
        }
        Action::Report(report)
    }

    /// Adds the nominated node to a report, unless the pod's status already has it.
    fn nominate(&self, report: &mut Report, node: &str) {
        if report.pending.nominated().unwrap_or("") == node {
            return;
        }
        let (version, before) = self.known(&report.key, &report.pending);
        let write = report.write.get_or_insert(Write { version, before, nominated: None });
        write.nominated = Some(node.to_owned());
    }

    /// The latest known `PodScheduled` condition of a pod, and the resourceVersion that has it.
    fn known(&self, key: &ObjectKey, pending: &PendingPod) -> (Option<String>, Option<PodCondition>) {
        let number =
            |version: &Option<String>| version.as_deref().and_then(|version| version.parse::<u64>().ok());
        let seen = &pending.pod.metadata.resource_version;
        let newer = self
            .written
            .get(key)
            .filter(|written| written.uid == pending.uid() && number(&written.version) > number(seen));
        match newer {
            Some(written) => (written.version.clone(), Some(written.condition.clone())),
            None => (seen.clone(), status::condition(&pending.pod, "PodScheduled").cloned()),
        }
    }

    fn report(
        &self,
        key: ObjectKey,
        pending: Arc<PendingPod>,
        reason: &'static str,
        message: String,
    ) -> Report {
        let (version, before) = self.known(&key, &pending);
        let same = before.as_ref().is_some_and(|before| {
            before.status == "False"
                && before.reason.as_deref() == Some(reason)
                && before.message.as_deref() == Some(&message)
        });
        let write = (!same).then_some(Write { version, before, nominated: None });
        Report { key, pending, reason, message, write, release: None }
    }

    /// Records a successful binding. The informer will confirm it.
    pub fn bound(&mut self, key: &ObjectKey, uid: &str) {
        if self.queue.pending(key).is_some_and(|pending| pending.uid() == uid) {
            self.leave_queue(key);
        }
    }

    /// Records a failed or unconfirmed binding: forgets the assumed pod and retries it later. With `why`, returns a
    /// report.
    pub fn bind_failed(
        &mut self,
        key: &ObjectKey,
        uid: &str,
        why: Option<String>,
        now: Instant,
    ) -> Option<Report> {
        if self.cache.placement(key) == Some(Placement { uid, assumed: true }) {
            self.leave_node(key);
        }
        let pending = self.queue.pending(key).filter(|pending| pending.uid() == uid)?.clone();
        let report = why.map(|why| self.report(key.clone(), pending, "SchedulerError", why));
        if report.as_ref().is_none_or(|report| report.write.is_none()) {
            self.queue.failed(key, now);
        }
        report
    }

    /// Records the result of writing a condition. An unschedulable pod then waits for a cluster event; any other is
    /// retried.
    pub fn reported(&mut self, report: &Report, outcome: Reported, now: Instant) {
        let key = &report.key;
        let uid = report.pending.uid();
        if self.queue.pending(key).is_none_or(|pending| pending.uid() != uid) {
            return;
        }
        match outcome {
            Reported::Written(condition, version) => {
                self.written.insert(key.clone(), Written { uid: uid.to_owned(), version, condition });
                if report.reason == "Unschedulable" {
                    self.queue.refused(key, now);
                } else {
                    self.queue.failed(key, now);
                }
            }
            Reported::Known => self.queue.refused(key, now),
            Reported::Failed => self.queue.failed(key, now),
        }
    }
}
