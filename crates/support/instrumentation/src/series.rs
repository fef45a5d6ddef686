//! The series of one metric family, in a hash trie that only grows: lookups take no lock, and an unused family takes no memory.
//! Series that can be removed again are in a map beside it.
//!
//! `prometheus-client`'s `Family` cannot be looked up by borrowed label values, takes a lock, and has no limit on its series.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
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

type Slot = OnceLock<Box<Series>>;

struct Series {
    hash: u64,
    key: Box<[u8]>,
    value: Value,
    children: [Slot; 4],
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
    root: Slot,
    overflow: Slot,
    len: AtomicUsize,
    removable: Mutex<BTreeMap<Box<[u8]>, Value>>,
}

impl Family {
    pub const fn new(
        name: &'static str,
        help: &'static str,
        kind: Kind,
        labels: &'static [&'static str],
        buckets: &'static [f64],
    ) -> Self {
        Self {
            name,
            help,
            kind,
            labels,
            buckets,
            root: OnceLock::new(),
            overflow: OnceLock::new(),
            len: AtomicUsize::new(0),
            removable: Mutex::new(BTreeMap::new()),
        }
    }

    /// The value of the series with these label values, which is created if necessary.
    pub fn value(&self, values: &[&str]) -> &Value {
        let hash = hash_labels(values);
        let mut slot = &self.root;
        let mut path = hash;
        loop {
            let series = match slot.get() {
                Some(series) => series,
                None if self.has_capacity_for(values) => slot.get_or_init(|| self.new_series(hash, values)),
                None => return self.overflow(),
            };
            if series.hash == hash && series.has_labels(values) {
                return &series.value;
            }
            slot = &series.children[(path >> 62) as usize];
            path = path.rotate_left(2);
        }
    }

    /// Like [`Self::value`], for a series that [`Self::retain_resources`] may remove.
    pub fn removable_value(&self, values: &[&str]) -> Value {
        let key = series_key(values);
        let mut removable = self.removable.lock();
        if let Some(value) = removable.get(&key) {
            return value.clone();
        }
        if !self.has_capacity_for(values) {
            return self.overflow().clone();
        }
        removable.entry(key).or_insert(self.new_value()).clone()
    }

    /// Removes the removable series whose labels `group` and `resource` fail the test.
    pub fn retain_resources(&self, exists: &dyn Fn(&str, &str) -> bool) {
        self.removable.lock().retain(|key, _| {
            let labels = self.label_pairs(key);
            let label =
                |wanted| labels.iter().find(|(name, _)| *name == wanted).map_or("", |(_, value)| *value);
            let is_kept = exists(label("group"), label("resource"));
            if !is_kept {
                self.len.fetch_sub(1, Ordering::Relaxed);
            }
            is_kept
        });
    }

    fn has_capacity_for(&self, values: &[&str]) -> bool {
        self.len.load(Ordering::Relaxed) < MAX_SERIES
            && values.iter().all(|value| value.len() <= MAX_LABEL_BYTES)
            && (values.is_empty() || values.iter().any(|value| *value != "other"))
    }

    #[cold]
    fn overflow(&self) -> &Value {
        &self.overflow.get_or_init(|| self.new_series(0, &vec!["other"; self.labels.len()])).value
    }

    #[cold]
    fn new_series(&self, hash: u64, values: &[&str]) -> Box<Series> {
        Box::new(Series {
            hash,
            key: series_key(values),
            value: self.new_value(),
            children: Default::default(),
        })
    }

    /// The value of a series that is being added.
    fn new_value(&self) -> Value {
        self.len.fetch_add(1, Ordering::Relaxed);
        match self.kind {
            Kind::Counter => Value::Counter(Counter::default()),
            Kind::Gauge => Value::Gauge(Gauge::default()),
            Kind::Histogram => Value::Histogram(Histogram::new(self.buckets.iter().copied())),
        }
    }

    /// The family as text, a few series at a time.
    pub fn chunks(&'static self) -> impl Iterator<Item = Page> + Send {
        let all = self.sorted();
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

    /// The keys and values of all series.
    fn sorted(&self) -> Vec<(Box<[u8]>, Value)> {
        let mut all: Vec<_> =
            self.removable.lock().iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        let mut slots = vec![&self.root, &self.overflow];
        while let Some(slot) = slots.pop() {
            if let Some(series) = slot.get() {
                all.push((series.key.clone(), series.value.clone()));
                slots.extend(&series.children);
            }
        }
        all.stable_sort_by(|a, b| a.0.cmp(&b.0));
        all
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

fn series_key(values: &[&str]) -> Box<[u8]> {
    values.iter().flat_map(|value| value.bytes().chain([TERMINATOR])).collect()
}

impl Series {
    fn has_labels(&self, values: &[&str]) -> bool {
        let mut rest = &*self.key;
        values.iter().all(|value| match rest.split_at_checked(value.len()) {
            // `memcmp` is slow on the dangling pointer of an empty string.
            Some((own, [TERMINATOR, tail @ ..])) if value.is_empty() || own == value.as_bytes() => {
                rest = tail;
                true
            }
            _ => false,
        })
    }
}

/// Mixes in eight bytes at a time. The trie branches on the high bits.
fn hash_labels(values: &[&str]) -> u64 {
    let step = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let mut hash = 0xcbf2_9ce4_8422_2325;
    for value in values {
        let (words, rest) = value.as_bytes().as_chunks::<8>();
        hash = words.iter().fold(hash, |hash, word| step(hash, u64::from_le_bytes(*word)));
        hash =
            step(hash, rest.iter().fold(u64::from(TERMINATOR), |word, byte| (word << 8) | u64::from(*byte)));
    }
    hash.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
