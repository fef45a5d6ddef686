//! Counters, gauges and histograms with `N` labels.

use std::borrow::Cow;
use std::sync::Once;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::{counter, gauge, histogram};

use crate::page::Kind;
use crate::registry::Registry;
use crate::series::{Family, Lifetime, Value};

/// The default buckets of Prometheus clients, in seconds.
pub const DEFAULT_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// `N` upper bounds, each `factor` times the one before. Rounding matches Go's, so `le` labels match upstream's.
pub const fn exponential_buckets<const N: usize>(start: f64, factor: f64) -> [f64; N] {
    let mut bounds = [start; N];
    let mut index = 1;
    while index < N {
        bounds[index] = bounds[index - 1] * factor;
        index += 1;
    }
    bounds
}

/// A family that joins its registry on first use.
struct Registered {
    family: Family,
    registry: &'static Registry,
    once: Once,
}

impl Registered {
    const fn new(registry: &'static Registry, family: Family) -> Self {
        Self { family, registry, once: Once::new() }
    }

    fn value(&'static self, values: &[&str]) -> &'static Value {
        match self.value_for(Lifetime::Process, values) {
            Cow::Borrowed(value) => value,
            Cow::Owned(_) => unreachable!("the value lasts as long as the process"),
        }
    }

    fn value_for(&'static self, lifetime: Lifetime, values: &[&str]) -> Cow<'static, Value> {
        self.once.call_once(|| self.registry.add_family(&self.family));
        self.family.value(lifetime, values)
    }
}

/// A count that only increases.
pub struct Counter<const N: usize>(Registered);

impl<const N: usize> Counter<N> {
    /// Declares a counter. `name` is complete: no `_total` is appended.
    pub const fn new(
        registry: &'static Registry,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str; N],
    ) -> Self {
        Self(Registered::new(registry, Family::new(name, help, Kind::Counter, labels, &[])))
    }

    /// The series with these label values. It starts at zero.
    pub fn with(&'static self, values: [&str; N]) -> CounterSeries {
        let Value::Counter(counter) = self.0.value(&values) else { unreachable!("the family has counters") };
        CounterSeries(counter)
    }

    /// Adds one to a series.
    pub fn inc(&'static self, lifetime: Lifetime, values: [&str; N]) {
        let Value::Counter(counter) = &*self.0.value_for(lifetime, &values) else {
            unreachable!("the family has counters")
        };
        counter.inc();
    }
}

/// One series of a [`Counter`].
#[derive(Clone, Copy, Debug)]
pub struct CounterSeries(&'static counter::Counter);

impl CounterSeries {
    /// Adds one.
    pub fn inc(self) {
        self.add(1);
    }

    /// Adds `count`.
    pub fn add(self, count: u64) {
        self.0.inc_by(count);
    }
}

/// A value that goes up and down.
pub struct Gauge<const N: usize>(Registered);

impl<const N: usize> Gauge<N> {
    /// Declares a gauge.
    pub const fn new(
        registry: &'static Registry,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str; N],
    ) -> Self {
        Self(Registered::new(registry, Family::new(name, help, Kind::Gauge, labels, &[])))
    }

    /// The series with these label values. It starts at zero.
    pub fn with(&'static self, values: [&str; N]) -> GaugeSeries {
        let Value::Gauge(gauge) = self.0.value(&values) else { unreachable!("the family has gauges") };
        GaugeSeries(gauge)
    }

    /// Replaces the value of a series.
    pub fn set(&'static self, lifetime: Lifetime, values: [&str; N], value: f64) {
        self.shared(lifetime, &values).set(value);
    }

    /// Adds one to a series until the guard is dropped.
    #[must_use]
    pub fn track(&'static self, lifetime: Lifetime, values: [&str; N]) -> GaugeGuard {
        GaugeGuard::new(Cow::Owned(self.shared(lifetime, &values)))
    }

    fn shared(&'static self, lifetime: Lifetime, values: &[&str]) -> gauge::Gauge<f64, AtomicU64> {
        let Value::Gauge(gauge) = self.0.value_for(lifetime, values).into_owned() else {
            unreachable!("the family has gauges")
        };
        gauge
    }
}

/// One series of a [`Gauge`].
#[derive(Clone, Copy, Debug)]
pub struct GaugeSeries(&'static gauge::Gauge<f64, AtomicU64>);

impl GaugeSeries {
    /// Replaces the value.
    pub fn set(self, value: f64) {
        self.0.set(value);
    }

    /// Adds `amount`, which may be negative.
    pub fn add(self, amount: f64) {
        self.0.inc_by(amount);
    }

    /// Adds one until the guard is dropped.
    #[must_use]
    pub fn track(self) -> GaugeGuard {
        GaugeGuard::new(Cow::Borrowed(self.0))
    }
}

/// Subtracts one from a gauge when it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Cow<'static, gauge::Gauge<f64, AtomicU64>>);

impl GaugeGuard {
    fn new(gauge: Cow<'static, gauge::Gauge<f64, AtomicU64>>) -> Self {
        gauge.inc_by(1.0);
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.inc_by(-1.0);
    }
}

/// Observations, counted in buckets.
pub struct Histogram<const N: usize>(Registered);

impl<const N: usize> Histogram<N> {
    /// Declares a histogram. `buckets` are the upper bounds in ascending order, without `+Inf`.
    pub const fn new(
        registry: &'static Registry,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str; N],
        buckets: &'static [f64],
    ) -> Self {
        Self(Registered::new(registry, Family::new(name, help, Kind::Histogram, labels, buckets)))
    }

    /// The series with these label values. It starts empty.
    pub fn with(&'static self, values: [&str; N]) -> HistogramSeries {
        let Value::Histogram(histogram) = self.0.value(&values) else {
            unreachable!("the family has histograms")
        };
        HistogramSeries(histogram)
    }

    /// Records a value in a series.
    pub fn observe(&'static self, lifetime: Lifetime, values: [&str; N], value: f64) {
        let Value::Histogram(histogram) = &*self.0.value_for(lifetime, &values) else {
            unreachable!("the family has histograms")
        };
        histogram.observe(value);
    }
}

/// One series of a [`Histogram`].
#[derive(Clone, Copy, Debug)]
pub struct HistogramSeries(&'static histogram::Histogram);

impl HistogramSeries {
    /// Records a value.
    pub fn observe(self, value: f64) {
        self.0.observe(value);
    }

    /// Records a duration in seconds.
    pub fn observe_duration(self, duration: Duration) {
        self.observe(duration.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_SERIES;

    #[test]
    fn all_kinds_are_written_in_the_text_format() {
        static REGISTRY: Registry = Registry::new();
        static COUNTER: Counter<2> = Counter::new(&REGISTRY, "a", "A.", &["z", "b"]);
        static GAUGE: Gauge<0> = Gauge::new(&REGISTRY, "b", "B.", &[]);
        static HISTOGRAM: Histogram<1> = Histogram::new(&REGISTRY, "c", "C.", &["d"], &[0.5, 1e6]);
        [0.5, 0.75, 2e6].into_iter().for_each(|value| HISTOGRAM.with(["e"]).observe(value));
        COUNTER.with(["x", ""]).add(2);
        COUNTER.with(["", "x"]).inc();
        GAUGE.with([]).set(1.5);
        drop(GAUGE.with([]).track());
        let _tracked = GAUGE.with([]).track();
        let expected = "# HELP a A.\n# TYPE a counter\na{b=\"\",z=\"x\"} 2\na{b=\"x\",z=\"\"} 1\n\
            # HELP b B.\n# TYPE b gauge\nb 2.5\n# HELP c C.\n# TYPE c histogram\n\
            c_bucket{d=\"e\",le=\"0.5\"} 1\nc_bucket{d=\"e\",le=\"1e+06\"} 2\nc_bucket{d=\"e\",le=\"+Inf\"} 3\n\
            c_sum{d=\"e\"} 2000001.25\nc_count{d=\"e\"} 3\n";
        let text = REGISTRY.page().text();
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn the_series_of_a_deleted_resource_are_removed_and_free_their_capacity() {
        static REGISTRY: Registry = Registry::new();
        static COUNTER: Counter<2> = Counter::new(&REGISTRY, "a", "A.", &["group", "resource"]);
        COUNTER.inc(Lifetime::OfResource, ["", "pods"]);
        COUNTER.with(["", "pods"]).inc();
        for number in 0..=MAX_SERIES {
            COUNTER.inc(Lifetime::OfResource, ["example.com", "kept"]);
            COUNTER.inc(Lifetime::OfResource, ["example.com", &number.to_string()]);
            REGISTRY.retain_resources(&|group, resource| (group, resource) == ("example.com", "kept"));
        }
        let text = REGISTRY.page_without_process().text();
        let series: Vec<&str> = text.lines().filter(|line| line.starts_with("a{")).collect();
        assert_eq!(
            series,
            [r#"a{group="example.com",resource="kept"} 4097"#, r#"a{group="",resource="pods"} 2"#]
        );
    }

    #[test]
    fn series_are_bounded_and_concurrent_updates_are_not_lost() {
        static REGISTRY: Registry = Registry::new();
        static COUNTER: Counter<1> = Counter::new(&REGISTRY, "a", "A.", &["b"]);
        const THREADS: usize = 4;
        COUNTER.with([&"long".repeat(100)]).inc();
        COUNTER.with(["other"]).inc();
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope
                    .spawn(|| (0..2 * MAX_SERIES).for_each(|value| COUNTER.with([&value.to_string()]).inc()));
            }
        });
        let text = REGISTRY.page().text();
        let values = text.lines().filter(|line| line.starts_with("a{"));
        let values: Vec<usize> = values.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
        assert_eq!(values.len(), MAX_SERIES);
        assert_eq!(values.iter().sum::<usize>(), 2 * MAX_SERIES * THREADS + 2);
        assert_eq!((text.matches("other").count(), text.contains("long")), (1, false));
    }
}
