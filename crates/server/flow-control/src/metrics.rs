//! Writes upstream's `apiserver_flowcontrol_*` metrics from the levels' statistics. The series of deleted objects disappear.

use instrumentation::{Collector, Kind, Page};
use small_code::StableSort;

use crate::allocation::{Bounds, SeatDemand};
use crate::dispatcher::Dispatcher;
use crate::statistics::{Histogram, SchemaStatistics, Utilization};

/// In the order of [`crate::queues::RejectReason`].
const REASONS: [&str; 4] = ["concurrency-limit", "queue-full", "time-out", "cancelled"];

/// A copy of a level's statistics, so that its lock is not held while they are written.
struct Snapshot {
    name: String,
    bounds: Bounds,
    limit: u32,
    demand: SeatDemand,
    target: f64,
    virtual_time: f64,
    utilization: Utilization,
    schemas: Vec<SchemaStatistics>,
}

/// The name and the help of a family, and how to read it from a `T`.
type Scalar<T> = (&'static str, &'static str, fn(&T) -> f64);
/// A histogram family. Each of its series has at most one label besides those of the `T`.
type Distribution<T> = (&'static str, &'static str, &'static [Series<T>]);
type Series<T> = (Option<(&'static str, &'static str)>, fn(&T) -> &Histogram);

#[rustfmt::skip]
const LEVEL_GAUGES: [Scalar<Snapshot>; 11] = [
    ("apiserver_flowcontrol_nominal_limit_seats", "[BETA] Seats of a priority level by its shares.", |level| level.bounds.nominal.into()),
    ("apiserver_flowcontrol_request_concurrency_limit", "[ALPHA] (Deprecated) Seats of a priority level by its shares.", |level| level.bounds.nominal.into()),
    ("apiserver_flowcontrol_lower_limit_seats", "[ALPHA] Seats that a priority level does not lend.", |level| level.bounds.lower.into()),
    ("apiserver_flowcontrol_upper_limit_seats", "[ALPHA] Most seats that a priority level may have by borrowing.", |level| level.bounds.upper.into()),
    ("apiserver_flowcontrol_current_limit_seats", "[ALPHA] Seats of a priority level after borrowing.", |level| level.limit.into()),
    ("apiserver_flowcontrol_demand_seats_high_watermark", "[ALPHA] Highest seat demand in the last adjustment period.", |level| level.demand.high_watermark.into()),
    ("apiserver_flowcontrol_demand_seats_average", "[ALPHA] Average seat demand in the last adjustment period.", |level| level.demand.average),
    ("apiserver_flowcontrol_demand_seats_stdev", "[ALPHA] Standard deviation of the seat demand in the last adjustment period.", |level| level.demand.deviation),
    ("apiserver_flowcontrol_demand_seats_smoothed", "[ALPHA] Smoothed seat demand.", |level| level.demand.smoothed),
    ("apiserver_flowcontrol_target_seats", "[ALPHA] Seats that a priority level claimed in the last adjustment.", |level| level.target),
    ("apiserver_flowcontrol_current_r", "[ALPHA] Virtual time of fair queuing, in seat-seconds since the level was idle.", |level| level.virtual_time),
];

#[rustfmt::skip]
const LEVEL_HISTOGRAMS: [Distribution<Snapshot>; 3] = [
    ("apiserver_flowcontrol_priority_level_seat_utilization", "[ALPHA] Fraction of the seats in use, observed every nanosecond.",
        &[(Some(("phase", "executing")), |level| &level.utilization.seats)]),
    ("apiserver_flowcontrol_priority_level_request_utilization", "[ALPHA] Requests as a fraction of their limit, observed every nanosecond.",
        &[(Some(("phase", "executing")), |level| &level.utilization.executing_requests),
          (Some(("phase", "waiting")), |level| &level.utilization.waiting_requests)]),
    ("apiserver_flowcontrol_demand_seats", "[ALPHA] Seat demand as a fraction of the limit, observed every nanosecond.",
        &[(None, |level| &level.utilization.demand)]),
];

#[rustfmt::skip]
const SCHEMA_SCALARS: [Scalar<SchemaStatistics>; 7] = [
    ("apiserver_flowcontrol_dispatched_requests_total", "[BETA] Requests that began executing.", |schema| schema.dispatched as f64),
    ("apiserver_flowcontrol_request_dispatch_no_accommodation_total", "[ALPHA] Dispatch attempts that found too few free seats.", |schema| schema.no_accommodation as f64),
    ("apiserver_flowcontrol_current_inqueue_requests", "[BETA] Requests that wait in a queue.", |schema| schema.waiting_requests.into()),
    ("apiserver_flowcontrol_current_inqueue_seats", "[ALPHA] Seats that queued requests wait for.", |schema| schema.waiting_seats.into()),
    ("apiserver_flowcontrol_current_executing_requests", "[BETA] Requests that execute. A watch counts until it streams.", |schema| schema.executing_requests.into()),
    ("apiserver_flowcontrol_current_executing_seats", "[BETA] Seats in use.", |schema| schema.executing_seats.into()),
    ("apiserver_flowcontrol_request_concurrency_in_use", "[ALPHA] (Deprecated) Seats in use.", |schema| schema.executing_seats.into()),
];

#[rustfmt::skip]
const SCHEMA_HISTOGRAMS: [Distribution<SchemaStatistics>; 5] = [
    ("apiserver_flowcontrol_request_wait_duration_seconds", "[BETA] Time that requests spent in a queue.",
        &[(Some(("execute", "false")), |schema| &schema.wait_until_rejection),
          (Some(("execute", "true")), |schema| &schema.wait_until_dispatch)]),
    ("apiserver_flowcontrol_request_execution_seconds", "[ALPHA] Time for which requests held their seats.",
        &[(Some(("type", "regular")), |schema| &schema.regular_execution),
          (Some(("type", "watch")), |schema| &schema.watch_execution)]),
    ("apiserver_flowcontrol_request_queue_length_after_enqueue", "[ALPHA] Length of a queue after a request joined it.",
        &[(None, |schema| &schema.queue_length)]),
    ("apiserver_flowcontrol_work_estimated_seats", "[ALPHA] Estimated seats of requests.", &[(None, |schema| &schema.seats)]),
    ("apiserver_flowcontrol_watch_count_samples", "[ALPHA] Watches that a write may notify.", &[(None, |schema| &schema.watches)]),
];

fn add_histogram(
    page: &mut Page,
    labels: &[(&str, &str)],
    extra: Option<(&str, &str)>,
    histogram: &Histogram,
) {
    if histogram.counts().iter().any(|count| *count > 0) {
        let mut labels: Vec<_> = labels.iter().copied().chain(extra).collect();
        labels.stable_sort();
        page.add_histogram(&labels, histogram.bounds, histogram.counts(), histogram.sum);
    }
}

fn write_levels(page: &mut Page, levels: &[Snapshot]) {
    for (name, help, read) in LEVEL_GAUGES {
        page.family(name, Kind::Gauge, help);
        for level in levels {
            page.add(&[("priority_level", &level.name)], read(level), None);
        }
    }

    for (name, help, series) in LEVEL_HISTOGRAMS {
        page.family(name, Kind::Histogram, help);
        for level in levels {
            for (extra, read) in series {
                add_histogram(page, &[("priority_level", &level.name)], *extra, read(level));
            }
        }
    }
}

fn write_schemas(page: &mut Page, levels: &[Snapshot]) {
    let mut schemas = Vec::new();
    for level in levels {
        for schema in level.schemas.iter().filter(|schema| !schema.name.is_empty()) {
            let labels = [("flow_schema", schema.name.as_str()), ("priority_level", level.name.as_str())];
            schemas.push((labels, schema));
        }
    }

    for (name, help, read) in SCHEMA_SCALARS {
        page.family(name, if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge }, help);
        for (labels, schema) in &schemas {
            page.add(labels, read(schema), None);
        }
    }

    page.family(
        "apiserver_flowcontrol_rejected_requests_total",
        Kind::Counter,
        "[BETA] Requests that were rejected.",
    );
    for (labels, schema) in &schemas {
        for (reason, count) in REASONS.into_iter().zip(schema.rejected).filter(|(_, count)| *count > 0) {
            page.add(&[labels[0], labels[1], ("reason", reason)], count as f64, None);
        }
    }

    for (name, help, series) in SCHEMA_HISTOGRAMS {
        page.family(name, Kind::Histogram, help);
        for (labels, schema) in &schemas {
            for (extra, read) in series {
                add_histogram(page, labels, *extra, read(schema));
            }
        }
    }
}

impl Dispatcher {
    /// The read-only and the mutating requests that execute, and then those that wait.
    pub fn requests(&self) -> [[u32; 2]; 2] {
        let mut totals = [[0; 2]; 2];
        for level in self.levels().all() {
            let counts = level.with(|level| [level.executing, level.waiting]);
            for (total, count) in totals.as_flattened_mut().iter_mut().zip(counts.as_flattened()) {
                *total += count;
            }
        }
        totals
    }
}

impl Collector for Dispatcher {
    fn collect(&self, page: &mut Page) {
        let levels = self.levels();
        let snapshots = levels.all().map(|shared| {
            shared.with(|level| Snapshot {
                name: shared.name.clone(),
                bounds: level.bounds,
                limit: level.set.limit,
                demand: level.demand,
                target: level.target,
                virtual_time: level.set.virtual_time,
                utilization: level.utilization.clone(),
                schemas: level.schemas.clone(),
            })
        });
        let snapshots: Vec<_> = snapshots.collect();
        let fair_fraction = levels.fair_fraction;
        drop(levels);

        write_levels(page, &snapshots);
        write_schemas(page, &snapshots);
        let help = "[ALPHA] Fraction of its target that a priority level got in the last adjustment.";
        page.family("apiserver_flowcontrol_seat_fair_frac", Kind::Gauge, help).add(&[], fair_fraction, None);
    }
}
