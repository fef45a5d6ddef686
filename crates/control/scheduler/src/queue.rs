//! The scheduling queue. Active pods are ordered by priority, then by the round in which they became active, then by age.
//! An unschedulable pod waits for a cluster event that may help it, or five minutes. A pod that failed, or was requeued
//! soon after an attempt, backs off exponentially; it is taken early if it fits and no pod is active. A pod that is being
//! bound or reported is in flight (taken).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::ObjectKey;
use jiff::Timestamp;
use tokio::time::Instant;

use crate::metrics::INCOMING_PODS;
use crate::pod_info::PendingPod;

/// The `event` of a pod that is requeued after an attempt.
const ATTEMPT_FAILURE: &str = "ScheduleAttemptFailure";
/// Within a round the oldest pod goes first. Without rounds, old pods that keep failing would never let a newer one through.
const ROUND: Duration = Duration::from_secs(1);

/// Whether a cluster event makes an unschedulable pod worth retrying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueingHint {
    /// It does not.
    None,
    /// The pod does not fit, but it may be able to preempt, or its condition is out of date.
    Retry,
    /// The pod may fit now.
    Fits,
}

/// The order of active pods: the lowest is scheduled first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Reverse<i32>,
    round: u64,
    created: Timestamp,
    /// Makes ranks unique: many pods are created in the same second.
    arrival: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubQueue {
    Active,
    Backoff(Instant),
    /// Until this time at the latest.
    Unschedulable(Instant),
    /// In flight, with the strongest hint since it was taken.
    InFlight(QueueingHint),
}

#[derive(Debug)]
struct Entry {
    pending: Arc<PendingPod>,
    rank: Rank,
    sub_queue: SubQueue,
    queued: Instant,
    attempts: u32,
    attempted: Option<Instant>,
    /// Whether the last attempt failed with an error rather than being unschedulable.
    failed: bool,
}

/// The initial and maximum backoff of a pod.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// After the first attempt. It doubles with each further one.
    pub initial: Duration,
    /// The maximum.
    pub max: Duration,
    /// An unschedulable pod is retried after this time even without an event.
    pub unschedulable: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            initial: Duration::from_secs(1),
            max: Duration::from_secs(10),
            unschedulable: Duration::from_secs(300),
        }
    }
}

impl Backoff {
    /// When a pod's backoff expires.
    fn expires_at(self, entry: &Entry, now: Instant) -> Instant {
        let doublings = entry.attempts.saturating_sub(1).min(16);
        let delay = transport::retry::Backoff::new(self.initial, self.max).delay(doublings);
        entry.attempted.map_or(now, |attempted| attempted + delay)
    }
}

/// The number of pods in each part of the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLengths {
    /// Ready for an attempt.
    pub active: usize,
    /// Waiting for their backoff to expire.
    pub backoff: usize,
    /// Waiting for a cluster event.
    pub unschedulable: usize,
    /// Taken, and being bound or reported.
    pub in_flight: usize,
}

/// All pending pods.
#[derive(Debug, Default)]
pub struct Queue {
    pods: BTreeMap<ObjectKey, Entry>,
    active: BTreeMap<Rank, ObjectKey>,
    /// Pods in backoff, by when they become active.
    backoff: BTreeSet<(Instant, ObjectKey)>,
    unschedulable: BTreeSet<(Instant, ObjectKey)>,
    /// Pods in backoff that fit a node when they were requeued.
    fitting_in_backoff: BTreeMap<Rank, ObjectKey>,
    /// Taken pods that an event may help: not those that are being bound.
    in_flight: BTreeSet<ObjectKey>,
    arrivals: u64,
    round: u64,
    round_ends: Option<Instant>,
    backoff_policy: Backoff,
}

impl Queue {
    /// An empty queue.
    pub fn new(backoff_policy: Backoff) -> Queue {
        Queue { backoff_policy, ..Queue::default() }
    }

    /// Adds or updates a pod, and retries it if the update may help.
    pub fn add_or_update(&mut self, key: ObjectKey, pending: Arc<PendingPod>, now: Instant) {
        // A new pod of the same name must not inherit the old one's backoff.
        if self.pods.get(&key).is_none_or(|known| known.pending.uid() != pending.uid()) {
            self.remove(&key);
            self.insert(key, pending, now);
            return;
        }

        let Some(entry) = self.pods.get_mut(&key) else { return };
        let changed = entry.pending.is_changed_by(&pending.pod);
        let priority = Reverse(pending.info.priority);
        entry.pending = pending;
        // Writing the pod's own condition must not cause another attempt (upstream's `isPodUpdated`).
        if !changed {
            return;
        }

        let old_rank = entry.rank;
        entry.rank.priority = priority;
        if entry.sub_queue == SubQueue::Active {
            self.active.remove(&old_rank);
            self.active.insert(entry.rank, key.clone());
        }
        self.fitting_in_backoff.remove(&old_rank);
        self.wake_one(&key, now, QueueingHint::Fits);
    }

    fn insert(&mut self, key: ObjectKey, pending: Arc<PendingPod>, now: Instant) {
        INCOMING_PODS.with(["UnschedulablePodAdd", "active"]).inc();
        self.arrivals += 1;
        let created =
            pending.pod.metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        let rank = Rank {
            priority: Reverse(pending.info.priority),
            round: self.round,
            created,
            arrival: self.arrivals,
        };
        self.active.insert(rank, key.clone());

        let entry = Entry {
            pending,
            rank,
            sub_queue: SubQueue::Active,
            queued: now,
            attempts: 0,
            attempted: None,
            failed: false,
        };
        self.pods.insert(key, entry);
    }

    /// Removes a pod that was deleted or bound.
    pub fn remove(&mut self, key: &ObjectKey) {
        if self.pods.contains_key(key) {
            self.leave_sub_queue(key);
            self.pods.remove(key);
        }
    }

    /// Removes a pod from its sub-queue.
    fn leave_sub_queue(&mut self, key: &ObjectKey) {
        let Some(entry) = self.pods.get(key) else { return };
        match entry.sub_queue {
            SubQueue::Active => {
                self.active.remove(&entry.rank);
            }
            SubQueue::Backoff(due) => {
                self.backoff.remove(&(due, key.clone()));
                self.fitting_in_backoff.remove(&entry.rank);
            }
            SubQueue::Unschedulable(due) => {
                self.unschedulable.remove(&(due, key.clone()));
            }
            SubQueue::InFlight(_) => {
                self.in_flight.remove(key);
            }
        }
    }

    fn enter_sub_queue(&mut self, key: &ObjectKey, sub_queue: SubQueue) {
        self.leave_sub_queue(key);

        let Some(entry) = self.pods.get_mut(key) else { return };
        entry.sub_queue = sub_queue;
        match sub_queue {
            SubQueue::Active => {
                entry.rank.round = self.round;
                self.active.insert(entry.rank, key.clone());
            }
            SubQueue::Backoff(due) => {
                self.backoff.insert((due, key.clone()));
            }
            SubQueue::Unschedulable(due) => {
                self.unschedulable.insert((due, key.clone()));
            }
            SubQueue::InFlight(_) => {
                self.in_flight.insert(key.clone());
            }
        }
    }

    /// Moves a pod to a sub-queue in which it waits, and counts the `event` that caused that.
    fn requeue(&mut self, key: &ObjectKey, sub_queue: SubQueue, event: &str) {
        let queue = match sub_queue {
            SubQueue::Backoff(_) => "backoff",
            SubQueue::Unschedulable(_) => "unschedulable",
            SubQueue::Active | SubQueue::InFlight(_) => "active",
        };
        INCOMING_PODS.with([event, queue]).inc();
        self.enter_sub_queue(key, sub_queue);
    }

    /// When a pod entered the queue, and how often it has been taken.
    pub(crate) fn history(&self, key: &ObjectKey) -> Option<(Instant, u32)> {
        self.pods.get(key).map(|entry| (entry.queued, entry.attempts))
    }

    /// Looks up a pending pod.
    pub fn pending(&self, key: &ObjectKey) -> Option<&Arc<PendingPod>> {
        self.pods.get(key).map(|entry| &entry.pending)
    }

    /// The next pod, which is taken until [`Queue::mark_unschedulable`], [`Queue::retry_after_backoff`] or [`Queue::remove`].
    pub fn take(&mut self, now: Instant) -> Option<(ObjectKey, Arc<PendingPod>)> {
        let key = self.active.first_key_value()?.1.clone();
        self.take_one(key, now)
    }

    /// As [`Queue::take`], from the pods in backoff that fit. One that no longer fits waits out its backoff.
    pub fn take_early(
        &mut self,
        now: Instant,
        mut fits: impl FnMut(&PendingPod) -> bool,
    ) -> Option<(ObjectKey, Arc<PendingPod>)> {
        while let Some((_, key)) = self.fitting_in_backoff.pop_first() {
            if self.pods.get(&key).is_some_and(|entry| fits(&entry.pending)) {
                return self.take_one(key, now);
            }
        }
        None
    }

    fn take_one(&mut self, key: ObjectKey, now: Instant) -> Option<(ObjectKey, Arc<PendingPod>)> {
        if self.round_ends.is_none_or(|end| end <= now) {
            self.round += 1;
            self.round_ends = Some(now + ROUND);
        }

        self.enter_sub_queue(&key, SubQueue::InFlight(QueueingHint::None));
        let entry = self.pods.get_mut(&key)?;
        entry.attempts += 1;
        entry.attempted = Some(now);
        entry.failed = false;
        Some((key, entry.pending.clone()))
    }

    /// Notes that a taken pod has a node, so that events no longer concern it.
    pub(crate) fn mark_assumed(&mut self, key: &ObjectKey) {
        self.in_flight.remove(key);
    }

    /// Marks a taken pod as unschedulable.
    pub fn mark_unschedulable(&mut self, key: &ObjectKey, now: Instant) {
        let Some(Entry { sub_queue: SubQueue::InFlight(hint), attempted, .. }) = self.pods.get(key) else {
            return;
        };

        match hint {
            QueueingHint::None => {
                let due = attempted.unwrap_or(now) + self.backoff_policy.unschedulable;
                self.requeue(key, SubQueue::Unschedulable(due), ATTEMPT_FAILURE);
            }
            // An event came during the attempt and will not come again. Upstream finds it in
            // `determineSchedulingHintForInFlightPod`.
            hint => self.back_off(key, now, *hint, ATTEMPT_FAILURE),
        }
    }

    /// Retries a taken pod after its backoff.
    pub fn retry_after_backoff(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        if matches!(entry.sub_queue, SubQueue::InFlight(_)) {
            entry.failed = true;
            // The backoff begins now, or an attempt that was slow to fail would have none.
            entry.attempted = Some(now);
            self.back_off(key, now, QueueingHint::None, ATTEMPT_FAILURE);
        }
    }

    /// Makes a pod active, after any remaining backoff.
    fn back_off(&mut self, key: &ObjectKey, now: Instant, hint: QueueingHint, event: &str) {
        let Some(entry) = self.pods.get(key) else { return };
        let due = self.backoff_policy.expires_at(entry, now);
        let rank = entry.rank;
        if due <= now {
            return self.requeue(key, SubQueue::Active, event);
        }

        self.requeue(key, SubQueue::Backoff(due), event);
        if hint == QueueingHint::Fits {
            self.fitting_in_backoff.insert(rank, key.clone());
        }
    }

    /// Requeues one pod for an event that may help it.
    pub(crate) fn wake_one(&mut self, key: &ObjectKey, now: Instant, hint: QueueingHint) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        match &mut entry.sub_queue {
            SubQueue::InFlight(known) => *known = hint.max(*known),
            SubQueue::Unschedulable(_) => self.back_off(key, now, hint, "ClusterEvent"),
            // After an error the backoff protects the API server, so it is never cut short.
            SubQueue::Backoff(_) if hint == QueueingHint::Fits && !entry.failed => {
                self.fitting_in_backoff.insert(entry.rank, key.clone());
            }
            SubQueue::Backoff(_) | SubQueue::Active => {}
        }
    }

    /// Requeues every unschedulable pod that an event may help.
    pub fn requeue_unschedulable(&mut self, now: Instant, hint_for: impl Fn(&PendingPod) -> QueueingHint) {
        let waiting =
            self.unschedulable.iter().chain(&self.backoff).map(|(_, key)| key).chain(&self.in_flight);
        let mut helped = Vec::new();
        for key in waiting {
            let Some(entry) = self.pods.get(key) else { continue };
            let hint = hint_for(&entry.pending);
            if hint != QueueingHint::None {
                helped.push((key.clone(), hint));
            }
        }

        for (key, hint) in helped {
            self.wake_one(&key, now, hint);
        }
    }

    /// Activates the pods that are due.
    pub fn activate_due(&mut self, now: Instant) {
        while let Some((due, key)) = self.backoff.first().cloned()
            && due <= now
        {
            self.requeue(&key, SubQueue::Active, "BackoffComplete");
        }

        while let Some((due, key)) = self.unschedulable.first().cloned()
            && due <= now
        {
            // The timeout may be configured below the backoff, even as zero.
            self.back_off(&key, now, QueueingHint::None, "UnschedulableTimeout");
        }
    }

    /// When [`Queue::activate_due`] has something to do.
    pub fn next_due(&self) -> Option<Instant> {
        let first = |set: &BTreeSet<(Instant, ObjectKey)>| set.first().map(|(due, _)| *due);
        [first(&self.backoff), first(&self.unschedulable)].into_iter().flatten().min()
    }

    /// How many pods wait, and for what.
    pub fn lengths(&self) -> QueueLengths {
        let active = self.active.len();
        let backoff = self.backoff.len();
        let unschedulable = self.unschedulable.len();
        let in_flight = self.pods.len() - active - backoff - unschedulable;
        QueueLengths { active, backoff, unschedulable, in_flight }
    }
}
