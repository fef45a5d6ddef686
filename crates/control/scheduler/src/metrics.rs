//! The scheduler's metrics. Recording one never affects a decision.

use std::time::Duration;

use instrumentation::{Counter, Gauge, Histogram, SCHEDULER, exponential_buckets};
use tokio::time::Instant;

const LATENCY_BUCKETS: &[f64] = &exponential_buckets::<15>(0.001, 2.0);
/// The values of the `attempts` label.
const ATTEMPT_LABELS: [&str; 15] =
    ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15+"];
const RESULTS: [&str; 3] = ["scheduled", "unschedulable", "error"];

static ATTEMPTS: Counter<2> = Counter::new(
    &SCHEDULER,
    "scheduler_schedule_attempts_total",
    "[STABLE] Attempts to schedule a pod, by result.",
    &["profile", "result"],
);
static ATTEMPT_DURATION: Histogram<2> = Histogram::new(
    &SCHEDULER,
    "scheduler_scheduling_attempt_duration_seconds",
    "[STABLE] Duration of an attempt, binding included.",
    &["profile", "result"],
    LATENCY_BUCKETS,
);
static POD_DURATION: Histogram<1> = Histogram::new(
    &SCHEDULER,
    "scheduler_pod_scheduling_sli_duration_seconds",
    "[BETA] Time from a pod's entry into the queue until it is bound.",
    &["attempts"],
    &exponential_buckets::<20>(0.01, 2.0),
);
static POD_ATTEMPTS: Histogram<0> = Histogram::new(
    &SCHEDULER,
    "scheduler_pod_scheduling_attempts",
    "[STABLE] Attempts that it took to schedule a pod.",
    &[],
    &exponential_buckets::<5>(1.0, 2.0),
);
static EXTENSION_POINT_DURATION: Histogram<3> = Histogram::new(
    &SCHEDULER,
    "scheduler_framework_extension_point_duration_seconds",
    "[STABLE] Duration of all plugins of an extension point.",
    &["extension_point", "profile", "status"],
    &exponential_buckets::<12>(0.0001, 2.0),
);
static PENDING_PODS: Gauge<1> =
    Gauge::new(&SCHEDULER, "scheduler_pending_pods", "[STABLE] Pending pods, by queue.", &["queue"]);
pub(crate) static ALGORITHM_DURATION: Histogram<0> = Histogram::new(
    &SCHEDULER,
    "scheduler_scheduling_algorithm_duration_seconds",
    "[ALPHA] Duration of choosing a node, preemption included.",
    &[],
    LATENCY_BUCKETS,
);
pub(crate) static VOLUME_DURATION: Histogram<1> = Histogram::new(
    &SCHEDULER,
    "scheduler_volume_scheduling_duration_seconds",
    "[ALPHA] Duration of choosing and of binding a pod's volumes.",
    &["operation"],
    LATENCY_BUCKETS,
);
pub(crate) static PREEMPTION_ATTEMPTS: Counter<0> = Counter::new(
    &SCHEDULER,
    "scheduler_preemption_attempts_total",
    "[STABLE] Searches for pods to preempt.",
    &[],
);
pub(crate) static PREEMPTION_VICTIMS: Histogram<0> = Histogram::new(
    &SCHEDULER,
    "scheduler_preemption_victims",
    "[STABLE] Pods selected by one preemption.",
    &[],
    &exponential_buckets::<7>(1.0, 2.0),
);
pub(crate) static INCOMING_PODS: Counter<2> = Counter::new(
    &SCHEDULER,
    "scheduler_queue_incoming_pods_total",
    "[STABLE] Pods added to a queue, by cause.",
    &["event", "queue"],
);

/// Creates a profile's series with the value zero.
pub(crate) fn create_series(profile: &str) {
    for result in RESULTS {
        ATTEMPTS.with([profile, result]);
        ATTEMPT_DURATION.with([profile, result]);
    }

    for histogram in [&ALGORITHM_DURATION, &POD_ATTEMPTS, &PREEMPTION_VICTIMS] {
        histogram.with([]);
    }
    POD_DURATION.with(["1"]);
    PREEMPTION_ATTEMPTS.with([]);
    VOLUME_DURATION.with(["assume"]);
    VOLUME_DURATION.with(["bind"]);
    set_pending(PendingCounts::default());
}

/// The pending pods, by the `queue` label of their metric.
#[derive(Clone, Copy, Default)]
pub(crate) struct PendingCounts {
    pub active: usize,
    pub backoff: usize,
    pub unschedulable: usize,
    pub gated: usize,
}

pub(crate) fn set_pending(counts: PendingCounts) {
    PENDING_PODS.with(["active"]).set(counts.active as f64);
    PENDING_PODS.with(["backoff"]).set(counts.backoff as f64);
    PENDING_PODS.with(["unschedulable"]).set(counts.unschedulable as f64);
    PENDING_PODS.with(["gated"]).set(counts.gated as f64);
}

/// Records an extension point that began at `started`, and returns the current time.
pub(crate) fn record_extension_point(point: &str, profile: &str, status: &str, started: Instant) -> Instant {
    let now = Instant::now();
    EXTENSION_POINT_DURATION.with([point, profile, status]).observe_duration(now - started);
    now
}

/// Records the end of an attempt. `result` is one of [`RESULTS`].
pub(crate) fn record_attempt(profile: &str, result: &str, elapsed: Duration) {
    ATTEMPTS.with([profile, result]).inc();
    ATTEMPT_DURATION.with([profile, result]).observe_duration(elapsed);
}

/// An attempt that has found a node, and whose binding is in progress.
pub(crate) struct Attempt {
    pub started: Instant,
    /// When the pod entered the queue.
    pub queued: Instant,
    /// Counted from one.
    pub number: u32,
}

impl Attempt {
    pub fn finish(&self, profile: &str, is_bound: bool, now: Instant) {
        record_attempt(profile, if is_bound { "scheduled" } else { "error" }, now - self.started);
        if is_bound {
            let label = ATTEMPT_LABELS[(self.number as usize).clamp(1, ATTEMPT_LABELS.len()) - 1];
            POD_DURATION.with([label]).observe_duration(now - self.queued);
            POD_ATTEMPTS.with([]).observe(self.number.into());
        }
    }
}
