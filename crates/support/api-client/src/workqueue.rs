//! A deduplicating, delaying, rate-limited workqueue, as in client-go. A key is queued at most once and processed by
//! one worker at a time; a key added during processing is queued again afterwards. Failed keys back off exponentially.
//!
//! Users decide how many keys there are, and through references also what they contain. So namespaces take turns, one
//! that occupies no worker goes first, and a key that no object can have is not queued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use instrumentation::{Backlog, Component, Queue, QueueMetrics};
use offload::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use transport::round_robin::RoundRobin;

use crate::key::{ObjectKey, namespace_digest};
use crate::path::is_possible_name;

/// Delay after the first failure; it doubles with each further one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(1000);

const MAX_NAMESPACE_BYTES: usize = 63;

/// The key of a workqueue. All that users can choose of it must be in its namespace and name.
pub trait QueueKey: Ord + Clone {
    /// The namespace of its object. Cluster-scoped objects have none, and take their turns together.
    fn namespace(&self) -> &str;

    /// The name of its object, or a constant if it stands for no single object.
    fn name(&self) -> &str;
}

impl QueueKey for ObjectKey {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn name(&self) -> &str {
        &self.name
    }
}

/// The name of a cluster-scoped object.
impl QueueKey for String {
    fn namespace(&self) -> &str {
        ""
    }

    fn name(&self) -> &str {
        self
    }
}

/// The only key of a controller that always reconciles everything.
impl QueueKey for &'static str {
    fn namespace(&self) -> &str {
        ""
    }

    fn name(&self) -> &str {
        self
    }
}

/// A reference to an object that cannot exist leaves nothing to reconcile.
fn can_name_object(namespace: &str, name: &str) -> bool {
    let is_possible_namespace = namespace.len() <= MAX_NAMESPACE_BYTES
        && namespace.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if is_possible_namespace && is_possible_name(name) {
        return true;
    }
    tracing::debug!(namespace, name, "ignoring a reference that no object can match");
    false
}

/// A handle to a workqueue. Cheaply cloned.
pub struct WorkQueue<T> {
    shared: Arc<Shared<T>>,
}

impl<T> Clone for WorkQueue<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

struct Shared<T> {
    state: Mutex<State<T>>,
    changed: Notify,
}

struct State<T> {
    /// By the digest of their namespace.
    ready: RoundRobin<u64, T>,
    /// The keys in `ready` or `dirty`, and when they were added.
    queued: BTreeMap<T, Instant>,
    /// The keys that are being processed, and since when.
    processing: BTreeMap<T, Instant>,
    /// The digest of the namespace of each key in `processing`.
    busy_namespaces: Vec<u64>,
    /// Keys that were added during processing.
    dirty: BTreeSet<T>,
    delayed: BTreeSet<(Instant, T)>,
    /// The entries of `delayed`, by key.
    due: BTreeMap<T, Instant>,
    /// Keys that are not processed before a time.
    held_back: BTreeMap<T, Instant>,
    failures: BTreeMap<T, u32>,
    max_backoff: Duration,
    closed: bool,
    metrics: Option<QueueMetrics>,
}

impl<T: Send> Queue for Shared<T> {
    fn backlog(&self) -> Backlog {
        let state = self.state.lock();
        if state.closed {
            return Backlog::default();
        }

        let ages = || state.processing.values().map(Instant::elapsed);
        Backlog {
            depth: state.queued.len(),
            unfinished: ages().sum(),
            longest: ages().max().unwrap_or_default(),
        }
    }
}

impl<T: QueueKey> Default for WorkQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: QueueKey> WorkQueue<T> {
    /// An empty queue.
    pub fn new() -> Self {
        Self::with_max_backoff(MAX_BACKOFF)
    }

    /// An empty queue that retries a failing key at least this often.
    pub fn with_max_backoff(max_backoff: Duration) -> Self {
        let state = State {
            ready: RoundRobin::default(),
            queued: BTreeMap::new(),
            processing: BTreeMap::new(),
            busy_namespaces: Vec::new(),
            dirty: BTreeSet::new(),
            delayed: BTreeSet::new(),
            due: BTreeMap::new(),
            held_back: BTreeMap::new(),
            failures: BTreeMap::new(),
            max_backoff,
            closed: false,
            metrics: None,
        };
        Self { shared: Arc::new(Shared { state: Mutex::new(state), changed: Notify::new() }) }
    }

    /// Reports the queue in the `workqueue_*` metrics of a component.
    pub fn report_as(&self, component: Component, name: &str)
    where
        T: Send + 'static,
    {
        let shared: Arc<dyn Queue> = self.shared.clone();
        let metrics = component.register_queue(name, Arc::downgrade(&shared));
        let mut state = self.shared.state.lock();
        metrics.adds.add(state.queued.len() as u64);
        state.metrics = Some(metrics);
    }

    /// Queues a key now, unless no object can have it.
    pub fn add(&self, key: T) {
        if !can_name_object(key.namespace(), key.name()) {
            return;
        }
        let wake = self.shared.state.lock().add(key);
        if wake {
            self.shared.changed.notify_one();
        }
    }

    /// Holds a key back for a time: if it is added meanwhile, it is queued when the time is over.
    pub fn hold_back(&self, key: &T, time: Duration) {
        let mut state = self.shared.state.lock();
        let now = Instant::now();
        state.held_back.retain(|_, until| *until > now);
        state.held_back.insert(key.clone(), now + time);
    }

    /// Queues a key after a delay, unless it is due earlier already.
    pub fn add_after(&self, key: T, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        if !can_name_object(key.namespace(), key.name()) {
            return;
        }

        let wake = self.shared.state.lock().delay(key, Instant::now() + delay);
        if wake {
            self.shared.changed.notify_one();
        }
    }

    /// Queues a failed key, with a backoff that grows with its consecutive failures.
    pub(crate) fn add_rate_limited(&self, key: T) {
        let delay = {
            let mut state = self.shared.state.lock();
            if let Some(metrics) = state.metrics {
                metrics.retries.inc();
            }
            let backoff = transport::retry::Backoff::new(INITIAL_BACKOFF, state.max_backoff);
            let failures = state.failures.entry(key.clone()).or_default();
            let delay = backoff.delay(*failures);
            *failures = failures.saturating_add(1);
            delay
        };
        self.add_after(key, delay);
    }

    /// Whether the key has failed since its backoff was last reset.
    pub(crate) fn is_retry(&self, key: &T) -> bool {
        self.shared.state.lock().failures.contains_key(key)
    }

    /// Resets a key's backoff.
    pub(crate) fn forget(&self, key: &T) {
        self.shared.state.lock().failures.remove(key);
    }

    /// How many keys are ready.
    pub fn len(&self) -> usize {
        self.shared.state.lock().ready.len()
    }

    /// Whether no key is ready.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The next key, which must be passed to [`WorkQueue::done`] afterwards; `None` after [`WorkQueue::close`].
    pub async fn get(&self) -> Option<T> {
        loop {
            let changed = self.shared.changed.notified();
            let next_due = {
                let mut state = self.shared.state.lock();
                state.queue_due_keys(Instant::now());
                if state.closed {
                    return None;
                }
                if let Some(key) = state.take() {
                    // Another worker must take the next key, or take over the timer.
                    if !state.ready.is_empty() || !state.delayed.is_empty() {
                        self.shared.changed.notify_one();
                    }
                    return Some(key);
                }
                state.delayed.first().map(|(due, _)| *due)
            };

            match next_due {
                Some(due) => tokio::select! {
                    biased;
                    () = changed => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => changed.await,
            }
        }
    }

    /// Finishes processing a key, and requeues it if it was added meanwhile.
    pub fn done(&self, key: &T) {
        let mut state = self.shared.state.lock();
        let started = state.finish(key);
        if let Some(started) = started
            && let Some(metrics) = state.metrics
        {
            metrics.work_duration.observe_duration(started.elapsed());
        }

        if let Some(key) = state.dirty.take(key) {
            state.make_ready(key);
            drop(state);
            self.shared.changed.notify_one();
        }
    }

    /// Shuts the queue down: every [`WorkQueue::get`] returns `None`.
    pub fn close(&self) {
        self.shared.state.lock().closed = true;
        self.shared.changed.notify_waiters();
        self.shared.changed.notify_one();
    }
}

impl<T: QueueKey> State<T> {
    /// Returns whether a worker must be woken.
    fn add(&mut self, key: T) -> bool {
        if let Some(&until) = self.held_back.get(&key) {
            if until > Instant::now() {
                return self.delay(key, until);
            }
            self.held_back.remove(&key);
        }

        if let Some(due) = self.due.remove(&key) {
            self.delayed.remove(&(due, key.clone()));
        }
        if self.queued.contains_key(&key) {
            return false;
        }

        self.queued.insert(key.clone(), Instant::now());
        if let Some(metrics) = self.metrics {
            metrics.adds.inc();
        }

        if self.processing.contains_key(&key) {
            self.dirty.insert(key);
            return false;
        }
        self.make_ready(key);
        true
    }

    fn make_ready(&mut self, key: T) {
        self.ready.push(namespace_digest(key.namespace()), key);
    }

    /// Returns whether a worker must be woken: no other key is due before this one.
    fn delay(&mut self, key: T, due: Instant) -> bool {
        if self.queued.contains_key(&key) {
            return false;
        }
        if let Some(&scheduled) = self.due.get(&key) {
            if scheduled <= due {
                return false;
            }
            self.delayed.remove(&(scheduled, key.clone()));
        }

        self.due.insert(key.clone(), due);
        self.delayed.insert((due, key));
        self.delayed.first().is_some_and(|(first, _)| *first == due)
    }

    fn queue_due_keys(&mut self, now: Instant) {
        while self.delayed.first().is_some_and(|(due, _)| *due <= now) {
            if let Some((_, key)) = self.delayed.pop_first() {
                self.due.remove(&key);
                self.add(key);
            }
        }
    }

    fn take(&mut self) -> Option<T> {
        let key = self.ready.pop_passing_over(&self.busy_namespaces)?;
        let now = Instant::now();
        let added = self.queued.remove(&key);
        if let Some(added) = added
            && let Some(metrics) = self.metrics
        {
            metrics.queue_duration.observe_duration(now - added);
        }

        self.processing.insert(key.clone(), now);
        self.busy_namespaces.push(namespace_digest(key.namespace()));
        Some(key)
    }

    /// Returns when the key was taken.
    fn finish(&mut self, key: &T) -> Option<Instant> {
        let started = self.processing.remove(key)?;
        let namespace = namespace_digest(key.namespace());
        let position = self.busy_namespaces.iter().position(|busy| *busy == namespace)?;
        self.busy_namespaces.swap_remove(position);
        Some(started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn metrics_follow_the_keys() {
        let queue = WorkQueue::new();
        queue.add("a");
        queue.report_as(Component::ControllerManager, "test");
        ["a", "b", "c"].into_iter().for_each(|key| queue.add(key));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!((queue.get().await, queue.get().await), (Some("a"), Some("b")));
        tokio::time::advance(Duration::from_secs(3)).await;
        queue.add_rate_limited("a");
        queue.done(&"a");
        let page = || Component::ControllerManager.page("").text();
        for (name, value) in [
            ("adds_total", 3),
            ("depth", 1),
            ("retries_total", 1),
            ("queue_duration_seconds_count", 2),
            ("work_duration_seconds_count", 1),
            ("unfinished_work_seconds", 3),
            ("longest_running_processor_seconds", 3),
        ] {
            assert!(
                page().contains(&format!("workqueue_{name}{{name=\"test\"}} {value}\n")),
                "{name}: {}",
                page()
            );
        }
        assert!(page().contains("workqueue_queue_duration_seconds_sum{name=\"test\"} 4"));
        assert!(page().contains("workqueue_work_duration_seconds_sum{name=\"test\"} 3"));
        drop(queue);
        assert!(!page().contains("workqueue_depth{name=\"test\"}"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_queued_once_and_requeued_if_added_while_processed() {
        let queue = WorkQueue::new();
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.get().await, Some("a"));
        assert!(queue.is_empty());
        queue.add("a");
        assert!(queue.is_empty(), "one worker at a time");
        queue.done(&"a");
        assert_eq!(queue.get().await, Some("a"));
        queue.close();
        assert_eq!(queue.get().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn delays_are_kept_and_the_earlier_one_wins() {
        let queue = WorkQueue::new();
        let start = Instant::now();
        queue.add_after("late", Duration::from_secs(60));
        queue.add_after("late", Duration::from_secs(10));
        queue.add_after("late", Duration::from_secs(30));
        assert_eq!(queue.get().await, Some("late"));
        assert_eq!(start.elapsed().as_secs(), 10);
        assert!(queue.shared.state.lock().delayed.is_empty(), "only once");
    }

    #[tokio::test(start_paused = true)]
    async fn a_resting_key_waits_and_holds_up_no_other() {
        let queue = WorkQueue::new();
        let start = Instant::now();
        queue.hold_back(&"large", Duration::from_secs(2));
        queue.add_after("large", Duration::from_secs(1));
        ["large", "small", "large"].into_iter().for_each(|key| queue.add(key));
        assert_eq!((queue.get().await, start.elapsed().as_secs()), (Some("small"), 0));
        assert_eq!((queue.get().await, start.elapsed().as_secs()), (Some("large"), 2));
        queue.done(&"large");
        assert!(queue.is_empty() && queue.shared.state.lock().delayed.is_empty(), "only once");
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_until_one_succeeds() {
        let queue = WorkQueue::new();
        let mut waits = Vec::new();
        for _ in 0..4 {
            let start = Instant::now();
            queue.add_rate_limited("a");
            queue.get().await;
            queue.done(&"a");
            waits.push(start.elapsed().as_millis());
        }
        assert_eq!(waits, [5, 10, 20, 40]);
        queue.forget(&"a");
        let start = Instant::now();
        queue.add_rate_limited("a");
        queue.get().await;
        assert_eq!(start.elapsed().as_millis(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_with_a_backlog_does_not_delay_another() {
        let queue = WorkQueue::new();
        for number in 0..1000 {
            queue.add(ObjectKey::new("busy", number.to_string()));
        }
        queue.add(ObjectKey::new("quiet", "web"));

        let mut first = Vec::new();
        for _ in 0..3 {
            first.push(queue.get().await.expect("a key").to_string());
        }
        assert_eq!(first, ["busy/0", "quiet/web", "busy/1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_no_object_can_have_is_not_kept() {
        let queue = WorkQueue::new();
        let long = "a".repeat(2049);
        for (namespace, name) in
            [("a", "b/c"), ("a", ""), ("a", ".."), ("a", &long), (&long[..64], "b"), ("a\nb", "c")]
        {
            queue.add(ObjectKey::new(namespace, name));
            queue.add_after(ObjectKey::new(namespace, name), Duration::from_secs(1));
        }
        assert!(queue.is_empty() && queue.shared.state.lock().delayed.is_empty());

        // Roles and CSRs have such names.
        queue.add(ObjectKey::new("", "system:Node reader"));
        queue.add(ObjectKey::new(&long[..63], &long[..2048]));
        assert_eq!(queue.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_with_slow_keys_does_not_take_the_last_worker_from_another() {
        let queue = WorkQueue::new();
        for name in ["a", "b", "c"] {
            queue.add(ObjectKey::new("slow", name));
            queue.add(ObjectKey::new("quick", name));
        }
        assert_eq!(queue.get().await, Some(ObjectKey::new("slow", "a")));

        for name in ["a", "b", "c"] {
            let key = queue.get().await.expect("a key");
            assert_eq!(key, ObjectKey::new("quick", name));
            queue.done(&key);
        }
        assert_eq!(queue.get().await, Some(ObjectKey::new("slow", "b")));
    }
}
