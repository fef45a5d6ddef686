//! The series of one metric family, by their label values.
//!
//! `prometheus-client`'s `Family` cannot be looked up by borrowed label values, and has no limit on its series.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use small_code::StableSort;

use crate::page::{Kind, Page};

/// The most series in a family. Further label values are recorded in one series whose labels are all `other`.
pub const MAX_SERIES: usize = 4096;
/// Longer label values are recorded like those beyond [`MAX_SERIES`].
const MAX_LABEL_BYTES: usize = 320;
/// How many series are written at a time.
const SERIES_PER_CHUNK: usize = 8;
/// Ends each label value in a key. It cannot occur in UTF-8.
const TERMINATOR: u8 = 0xff;

/// How long a series exists. One that is given both lifetimes has the longer one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// As long as the process.
    #[default]
    Process,
    /// As long as the custom resource that its labels `group` and `resource` name.
    OfResource,
}

/// The value of a series, of its family's kind. Clones share it.
#[derive(Clone)]
pub(crate) enum Value {
    Counter(Counter),
    Gauge(Gauge<f64, AtomicU64>),
    Histogram(Histogram),
}

/// A metric's description and series.
pub(crate) struct Family {
    pub name: &'static str,
    help: &'static str,
    kind: Kind,
    labels: &'static [&'static str],
    buckets: &'static [f64],
    /// By [`series_key`]. A value that lasts as long as the process is borrowed, so that callers can keep it.
    series: RwLock<BTreeMap<Box<[u8]>, Cow<'static, Value>>>,
}

impl Family {
    pub const fn new(
        name: &'static str,
        help: &'static str,
        kind: Kind,
        labels: &'static [&'static str],
        buckets: &'static [f64],
    ) -> Self {
        Self { name, help, kind, labels, buckets, series: RwLock::new(BTreeMap::new()) }
    }

    /// The value of the series with these label values, which is created if necessary. It is always borrowed for
    /// [`Lifetime::Process`].
    pub fn value(&self, lifetime: Lifetime, values: &[&str]) -> Cow<'static, Value> {
        let key = series_key(values);
        let found = self.series.read().get(&*key).cloned();

        match (found, lifetime) {
            (None, _) | (Some(Cow::Owned(_)), Lifetime::Process) => self.add_series(lifetime, values),
            (Some(value), _) => value,
        }
    }

    #[cold]
    fn add_series(&self, mut lifetime: Lifetime, values: &[&str]) -> Cow<'static, Value> {
        let mut series = self.series.write();
        let mut key = series_key(values);

        // Another thread may have added it since the lookup.
        let is_full = series.len() >= MAX_SERIES && !series.contains_key(&*key);
        let is_too_long = values.iter().any(|value| value.len() > MAX_LABEL_BYTES);
        let overflow_key = series_key(&vec!["other"; values.len()]);
        if is_full || is_too_long || key == overflow_key {
            key = overflow_key;
            lifetime = Lifetime::Process;
        }

        let value = series.entry(key.into()).or_insert_with(|| Cow::Owned(self.new_value()));
        if let (Cow::Owned(owned), Lifetime::Process) = (&*value, lifetime) {
            *value = Cow::Borrowed(Box::leak(Box::new(owned.clone())));
        }
        value.clone()
    }

    /// Removes the series of [`Lifetime::OfResource`] whose labels `group` and `resource` fail the test.
    pub fn retain_resources(&self, exists: &dyn Fn(&str, &str) -> bool) {
        self.series.write().retain(|key, value| {
            if let Cow::Borrowed(_) = value {
                return true;
            }

            let labels = self.label_pairs(key);
            let label =
                |wanted| labels.iter().find(|(name, _)| *name == wanted).map_or("", |(_, value)| *value);
            exists(label("group"), label("resource"))
        });
    }

    fn new_value(&self) -> Value {
        match self.kind {
            Kind::Counter => Value::Counter(Counter::default()),
            Kind::Gauge => Value::Gauge(Gauge::default()),
            Kind::Histogram => Value::Histogram(Histogram::new(self.buckets.iter().copied())),
        }
    }

    /// The family as text, a few series at a time.
    pub fn chunks(&'static self) -> impl Iterator<Item = Page> + Send {
        let all: Vec<_> = self.series.read().clone().into_iter().collect();
        (0..all.len()).step_by(SERIES_PER_CHUNK).map(move |start| {
            let mut page = Page::continuing(self.name, self.kind);
            if start == 0 {
                page.family(self.name, self.kind, self.help);
            }
            for (key, value) in all[start..].iter().take(SERIES_PER_CHUNK) {
                self.write(key, value, &mut page);
            }
            page
        })
    }

    fn label_pairs<'a>(&self, key: &'a [u8]) -> Vec<(&'a str, &'a str)> {
        let values = key.split(|byte| *byte == TERMINATOR);
        let values = values.map(|value| str::from_utf8(value).unwrap_or_default());
        self.labels.iter().copied().zip(values).collect()
    }

    /// Writes a series, with labels sorted by name as Go's client sorts them.
    fn write(&self, key: &[u8], value: &Value, page: &mut Page) {
        let mut labels = self.label_pairs(key);
        labels.stable_sort();
        match value {
            Value::Counter(counter) => page.add(&labels, counter.get() as f64, None),
            Value::Gauge(gauge) => page.add(&labels, gauge.get(), None),
            Value::Histogram(histogram) => page.add_recorded(&labels, histogram),
        };
    }
}

fn series_key(values: &[&str]) -> Vec<u8> {
    let mut key = Vec::with_capacity(values.iter().map(|value| value.len() + 1).sum());
    for value in values {
        key.extend_from_slice(value.as_bytes());
        key.push(TERMINATOR);
    }
    key
}
