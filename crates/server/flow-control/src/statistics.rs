//! The counts that a priority level keeps under its own lock, so that a request updates no shared metric.

use crate::estimate::{Nanos, seconds};

const DURATIONS: &[f64] = &[0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
const QUEUE_LENGTHS: &[f64] = &[0.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0];
const SEATS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 100.0];
const WATCHES: &[f64] = &[0.0, 1.0, 10.0, 100.0, 1000.0, 10000.0];
const SEAT_RATIOS: &[f64] = &[0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.99, 1.0];
const REQUEST_RATIOS: &[f64] = &[0.0, 0.001, 0.003, 0.01, 0.03, 0.1, 0.25, 0.5, 0.75, 1.0];
const DEMAND_RATIOS: &[f64] = &[0.2, 0.4, 0.6, 0.8, 1.0, 1.2, 1.4, 1.7, 2.0, 2.8, 4.0, 6.0];
const MAX_RETRY_AFTER: u32 = 32;

/// A histogram with weighted observations. Upstream's utilization histograms weigh by nanoseconds.
#[derive(Clone, Debug)]
pub struct Histogram {
    pub bounds: &'static [f64],
    /// Not cumulative. The entry after the last bound counts larger values.
    counts: [u64; 14],
    pub sum: f64,
}

impl Histogram {
    fn new(bounds: &'static [f64]) -> Histogram {
        Histogram { bounds, counts: [0; 14], sum: 0.0 }
    }

    pub fn observe(&mut self, value: f64, weight: u64) {
        let bucket = self.bounds.iter().take_while(|bound| **bound < value).count();
        self.counts[bucket] += weight;
        self.sum += value * weight as f64;
    }

    pub fn counts(&self) -> &[u64] {
        &self.counts[..=self.bounds.len()]
    }
}

/// The requests of one FlowSchema in one level.
#[derive(Clone, Debug)]
pub struct SchemaStatistics {
    /// Empty if the entry is unused.
    pub name: String,
    pub dispatched: u64,
    /// By [`crate::queues::RejectReason`].
    pub rejected: [u64; 4],
    pub no_accommodation: u64,
    pub waiting_requests: u32,
    pub waiting_seats: u32,
    pub executing_requests: u32,
    pub executing_seats: u32,
    pub wait_until_rejection: Histogram,
    pub wait_until_dispatch: Histogram,
    pub regular_execution: Histogram,
    pub watch_execution: Histogram,
    pub queue_length: Histogram,
    pub seats: Histogram,
    pub watches: Histogram,
}

impl SchemaStatistics {
    pub fn new(name: &str) -> SchemaStatistics {
        SchemaStatistics {
            name: name.to_owned(),
            dispatched: 0,
            rejected: [0; 4],
            no_accommodation: 0,
            waiting_requests: 0,
            waiting_seats: 0,
            executing_requests: 0,
            executing_seats: 0,
            wait_until_rejection: Histogram::new(DURATIONS),
            wait_until_dispatch: Histogram::new(DURATIONS),
            regular_execution: Histogram::new(DURATIONS),
            watch_execution: Histogram::new(DURATIONS),
            queue_length: Histogram::new(QUEUE_LENGTHS),
            seats: Histogram::new(SEATS),
            watches: Histogram::new(WATCHES),
        }
    }

    pub fn dispatch(&mut self, seats: u32, waited: Nanos) {
        self.dispatched += 1;
        self.executing_requests += 1;
        self.executing_seats += seats;
        self.wait_until_dispatch.observe(seconds(waited), 1);
    }
}

/// How full a level has been, over time.
#[derive(Clone, Debug)]
pub struct Utilization {
    pub seats: Histogram,
    pub waiting_requests: Histogram,
    pub executing_requests: Histogram,
    pub demand: Histogram,
}

impl Default for Utilization {
    fn default() -> Utilization {
        Utilization {
            seats: Histogram::new(SEAT_RATIOS),
            waiting_requests: Histogram::new(REQUEST_RATIOS),
            executing_requests: Histogram::new(REQUEST_RATIOS),
            demand: Histogram::new(DEMAND_RATIOS),
        }
    }
}

/// The `Retry-After` of a level. It doubles while at least three requests a second are rejected, and otherwise decays.
/// Compare upstream's `droppedRequestsTracker`.
#[derive(Debug, Default)]
pub struct RetryAfter {
    seconds: u32,
    /// The start of the current period, which lasts `seconds`.
    since: Nanos,
    rejected: u32,
}

impl RetryAfter {
    /// Counts a rejection, and returns the seconds for its response.
    pub fn reject(&mut self, now: Nanos) -> u32 {
        let elapsed = seconds(now - self.since) as u32;
        if elapsed >= self.seconds {
            let is_overloaded = self.rejected >= elapsed.saturating_mul(3);
            let next = if is_overloaded && elapsed <= 2 * self.seconds {
                self.seconds * 2
            } else {
                self.seconds.saturating_sub(elapsed - self.seconds + 1)
            };
            *self = RetryAfter { seconds: next.clamp(1, MAX_RETRY_AFTER), since: now, rejected: 0 };
        }

        self.rejected = self.rejected.saturating_add(1);
        self.seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_on_a_bound_is_counted_in_that_bucket() {
        let mut histogram = Histogram::new(WATCHES);
        [0.0, 1.0, 2.0, 1e6].into_iter().for_each(|value| histogram.observe(value, 2));
        assert_eq!((histogram.counts(), histogram.sum), (&[2, 2, 2, 0, 0, 0, 2][..], 2_000_006.0));
    }

    #[test]
    fn retry_after_grows_under_lasting_overload_and_resets_after_it() {
        let mut retry = RetryAfter::default();
        let mut seen: Vec<_> = (0..1000).map(|tenth| retry.reject(tenth * 100_000_000)).collect();
        seen.dedup();
        assert_eq!(seen, [1, 2, 4, 8, 16, 32]);
        assert_eq!(retry.reject(200_000_000_000), 1);
    }
}
