//! The `workqueue_*` metrics.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use parking_lot::Mutex;

use crate::family::{Counter, CounterSeries, Histogram, HistogramSeries, exponential_buckets};
use crate::page::{Kind, Page};
use crate::registry::Registry;

const BUCKETS: &[f64] = &exponential_buckets::<10>(1e-8, 10.0);

/// The unfinished work of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// How many keys are waiting for a worker.
    pub depth: usize,
    /// For how long the keys in progress have been processed, in total.
    pub unfinished: Duration,
    /// For how long the oldest key in progress has been processed.
    pub longest: Duration,
}

/// A workqueue, as a scrape sees it.
pub trait Queue: Send + Sync {
    /// The current backlog.
    fn backlog(&self) -> Backlog;
}

/// The series that a workqueue updates.
#[derive(Clone, Copy, Debug)]
pub struct QueueMetrics {
    /// Keys that were queued, without duplicates.
    pub adds: CounterSeries,
    /// Keys that were requeued after a failure.
    pub retries: CounterSeries,
    /// How long keys waited for a worker.
    pub queue_duration: HistogramSeries,
    /// How long keys were processed.
    pub work_duration: HistogramSeries,
}

/// The workqueues of one component.
pub(crate) struct QueueFamilies {
    adds: Counter<1>,
    retries: Counter<1>,
    queue_duration: Histogram<1>,
    work_duration: Histogram<1>,
    queues: Mutex<Vec<(String, Weak<dyn Queue>)>>,
}

impl QueueFamilies {
    pub const fn new(registry: &'static Registry) -> Self {
        const NAME: &[&str; 1] = &["name"];
        Self {
            adds: Counter::new(registry, "workqueue_adds_total", "[ALPHA] Keys added to a workqueue.", NAME),
            retries: Counter::new(
                registry,
                "workqueue_retries_total",
                "[ALPHA] Keys requeued after a failure.",
                NAME,
            ),
            queue_duration: Histogram::new(
                registry,
                "workqueue_queue_duration_seconds",
                "[ALPHA] Time that a key waited for a worker.",
                NAME,
                BUCKETS,
            ),
            work_duration: Histogram::new(
                registry,
                "workqueue_work_duration_seconds",
                "[ALPHA] Time that a worker spent on a key.",
                NAME,
                BUCKETS,
            ),
            queues: Mutex::new(Vec::new()),
        }
    }

    pub fn register(&'static self, name: &str, queue: Weak<dyn Queue>) -> QueueMetrics {
        let mut queues = self.queues.lock();
        queues.retain(|(_, queue)| queue.strong_count() > 0);
        queues.push((name.to_owned(), queue));

        QueueMetrics {
            adds: self.adds.with([name]),
            retries: self.retries.with([name]),
            queue_duration: self.queue_duration.with([name]),
            work_duration: self.work_duration.with([name]),
        }
    }

    /// Writes the gauges. Queues with the same name are summed.
    pub fn write_backlogs(&self, page: &mut Page) {
        let queues = self.queues.lock().clone();
        let mut backlogs: BTreeMap<String, Backlog> = BTreeMap::new();
        for (name, queue) in queues {
            let Some(backlog) = queue.upgrade().map(|queue| queue.backlog()) else { continue };
            let sum = backlogs.entry(name).or_default();
            sum.depth += backlog.depth;
            sum.unfinished += backlog.unfinished;
            sum.longest = sum.longest.max(backlog.longest);
        }
        if backlogs.is_empty() {
            return;
        }

        let mut family = |name: &'static str, help: &str, value: fn(&Backlog) -> f64| {
            page.family(name, Kind::Gauge, help);
            for (queue, backlog) in &backlogs {
                page.add(&[("name", queue)], value(backlog), None);
            }
        };

        let help = "[ALPHA] Keys that are waiting for a worker.";
        family("workqueue_depth", help, |backlog| backlog.depth as f64);
        let help = "[ALPHA] Time spent so far on the oldest key in progress.";
        family("workqueue_longest_running_processor_seconds", help, |backlog| backlog.longest.as_secs_f64());
        let help = "[ALPHA] Time spent so far on all keys in progress.";
        family("workqueue_unfinished_work_seconds", help, |backlog| backlog.unfinished.as_secs_f64());
    }
}
