//! The event recorder. Repeats of an event increase its count, and many events that differ only in their message are
//! combined. After a burst of repeats, the count is written only every few minutes.
//!
//! Recording is best effort: the queue is bounded, an event that cannot be written is logged and dropped, and
//! nothing may depend on one. Namespaces take turns in the queue, and the one with most events loses some when it is full.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use api_machinery::names::is_dns1123_subdomain;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use offload::Mutex;
use small_code::{SpawnBoxed, StableSort};
use tokio::sync::watch;
use transport::round_robin::RoundRobin;

use crate::key::namespace_digest;
use crate::rate_limit::{Rate, RateLimiter};
use crate::{Api, Context};

/// The most events that wait to be written.
const MAX_QUEUED: usize = 1000;
/// The most concurrent writes. Sequential writes would each wait for their own fsync.
const MAX_CONCURRENT_WRITES: usize = 256;
/// The most distinct messages about one topic within [`AGGREGATION_WINDOW`]. Further ones are combined, as by client-go's
/// `EventAggregator`.
const MAX_SIMILAR: usize = 9;
const AGGREGATION_WINDOW: SignedDuration = SignedDuration::from_mins(10);
const COMBINED_PREFIX: &str = "(combined from similar events): ";
/// The most topics whose repeats are recognised; the oldest are forgotten.
const MAX_TOPICS: usize = 4096;
/// The limits of client-go's `EventSourceObjectSpamFilter`. That filter counts by object, so a failing probe hides the pod's other
/// warnings, which `skiff why` needs. This one counts by series.
const SPAM_BURST: u8 = 25;
const SPAM_REFILL_SECONDS: i64 = 300;
/// The longest message that the API accepts.
const MAX_MESSAGE_LEN: usize = 1024;

/// An event's `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventType {
    /// Information.
    Normal,
    /// Something needs attention.
    Warning,
}

impl EventType {
    fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

struct Record {
    object: ObjectReference,
    kind: EventType,
    reason: String,
    note: String,
    at: Timestamp,
}

impl Record {
    /// Equal for events that differ only in their message.
    fn topic(&self) -> u64 {
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &self.object;
        digest((kind, namespace, name, uid, field_path, self.kind.name(), &self.reason))
    }
}

/// A hash of texts that only need to be recognised.
fn digest(texts: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(texts)
}

fn truncate_message(mut note: String) -> String {
    if note.len() > MAX_MESSAGE_LEN {
        note.truncate(note.floor_char_boundary(MAX_MESSAGE_LEN - 3));
        note.push_str("...");
        note.shrink_to_fit();
    }
    note
}

/// The events that wait to be written, by the digest of their namespace.
#[derive(Default)]
struct Backlog(Mutex<RoundRobin<u64, Box<Record>>>);

impl Backlog {
    /// Returns the event that was dropped in exchange, if the backlog is full.
    fn push(&self, record: Box<Record>) -> Option<Box<Record>> {
        let namespace = namespace_digest(record.object.namespace.as_deref().unwrap_or_default());
        let mut records = self.0.lock();
        records.push(namespace, record);
        if records.len() > MAX_QUEUED { records.shed() } else { None }
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    fn take_batch(&self) -> impl Iterator<Item = Box<Record>> {
        std::iter::from_fn(|| self.0.lock().pop()).take(MAX_CONCURRENT_WRITES)
    }
}

/// Records events in the name of one component. Cheaply cloned.
#[derive(Clone)]
pub struct Recorder {
    backlog: Arc<Backlog>,
    /// Wakes the writer, which stops when the last clone is dropped.
    recorded: watch::Sender<()>,
    clock: api_machinery::clock::Clock,
}

impl Recorder {
    /// A recorder whose events have the source `component` and, for node components, `host`.
    pub fn new(context: &Context, component: &str, host: Option<String>) -> Self {
        Self::limited(context, component, host, None)
    }

    /// Like [`Recorder::new`], with a limit on the rate of writes.
    pub fn limited(context: &Context, component: &str, host: Option<String>, rate: Option<Rate>) -> Self {
        let backlog = Arc::new(Backlog::default());
        let (sender, receiver) = watch::channel(());
        let writer = Writer {
            backlog: backlog.clone(),
            client: context.client.clone(),
            entropy: context.entropy.clone(),
            source: EventSource { component: Some(component.to_owned()), host },
            limiter: RateLimiter::new(rate),
        };

        let shutdown = context.shutdown.clone();
        context.tasks.spawn_boxed(async move {
            shutdown.run_until_cancelled(writer.run(receiver)).await;
        });
        Self { backlog, recorded: sender, clock: context.clock.clone() }
    }

    /// Records that something happened to an object.
    pub fn event(&self, object: &ObjectReference, kind: EventType, reason: &str, note: impl Into<String>) {
        let note = truncate_message(crate::error_text::remove_status_dumps(note.into()));
        let at = self.clock.now();
        let record = Box::new(Record { object: object.clone(), kind, reason: reason.to_owned(), note, at });

        if let Some(dropped) = self.backlog.push(record) {
            let namespace = dropped.object.namespace.as_deref();
            tracing::warn!(
                namespace,
                reason = dropped.reason,
                "dropped an event, because too many are queued"
            );
        }
        self.recorded.send_replace(());
    }
}

/// A reference to a node. Upstream's kubelet puts the node's name where the UID belongs, and tools select on that.
pub fn node_reference(name: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

/// A reference to an object, as events carry it.
pub fn reference<K: kube::Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    let meta = object.meta();
    ObjectReference {
        api_version: Some(K::api_version(&()).into_owned()),
        kind: Some(K::kind(&()).into_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// An event's name. The object's name is hashed if it is too long or not valid in an event name.
fn event_name(object: &str, stamp: u64) -> String {
    let name = format!("{object}.{stamp:016x}");
    if is_dns1123_subdomain(&name).is_empty() {
        name
    } else {
        format!("{:016x}.{stamp:016x}", digest(object))
    }
}

/// An event and its repeats, which are stored as one Event object.
#[derive(Clone, Copy)]
struct Series {
    /// The hash of its message; `None` for the combined event.
    message_digest: Option<u64>,
    /// The suffix of its name. It increases, because kubectl sorts events of the same second by name.
    stamp: u64,
    count: i32,
    first: Timestamp,
    last: Timestamp,
    /// How many more repeats may be written at once.
    writes_left: u8,
    /// Whether the last repeat exceeded the limit, so that it is counted but not written.
    is_spam: bool,
}

impl Series {
    fn repeat(&mut self, at: Timestamp) {
        let refills_until = |time: Timestamp| time.duration_since(self.first).as_secs() / SPAM_REFILL_SECONDS;
        let refills = refills_until(at).abs_diff(refills_until(self.last));
        let writes =
            self.writes_left.saturating_add(refills.try_into().unwrap_or(SPAM_BURST)).min(SPAM_BURST);
        self.is_spam = writes == 0;
        self.writes_left = writes.saturating_sub(1);

        self.count = self.count.saturating_add(1);
        self.last = at;
    }
}

/// Deduplicates and aggregates events. Pure except for random numbers.
#[derive(Default)]
struct Correlator {
    topics: BTreeMap<u64, Vec<Series>>,
    stamp: u64,
}

impl Correlator {
    fn correlate(&mut self, record: &Record, entropy: &Entropy) -> Series {
        self.forget_oldest();

        let similar = self.topics.entry(record.topic()).or_default();
        let mut message_digest = Some(digest(&record.note));
        let is_new_message = !similar.iter().any(|series| series.message_digest == message_digest);
        if is_new_message && similar.len() >= MAX_SIMILAR {
            if similar.iter().any(|series| record.at.duration_since(series.last) <= AGGREGATION_WINDOW) {
                message_digest = None;
            } else {
                similar.clear();
            }
        }

        if let Some(series) = similar.iter_mut().find(|series| series.message_digest == message_digest) {
            series.repeat(record.at);
            return *series;
        }

        // The random part separates events of several components in one millisecond.
        let stamp = record.at.as_millisecond().unsigned_abs() << 20 | entropy.below(1 << 20);
        self.stamp = stamp.max(self.stamp + 1);
        let series = Series {
            message_digest,
            stamp: self.stamp,
            count: 1,
            first: record.at,
            last: record.at,
            writes_left: SPAM_BURST - 1,
            is_spam: false,
        };
        similar.reserve_exact(1);
        similar.push(series);
        series
    }

    fn forget_oldest(&mut self) {
        if self.topics.len() <= MAX_TOPICS {
            return;
        }

        // Half are forgotten at once, so that the sort is rare.
        let last_use = |similar: &Vec<Series>| similar.iter().map(|series| (series.last, series.stamp)).max();
        let mut last_uses: Vec<_> = self.topics.values().map(last_use).collect();
        last_uses.stable_sort();
        let median = last_uses[MAX_TOPICS / 2];
        self.topics.retain(|_, similar| last_use(similar) >= median);
    }
}

struct Writer {
    backlog: Arc<Backlog>,
    client: kube::Client,
    entropy: Entropy,
    source: EventSource,
    limiter: RateLimiter,
}

impl Writer {
    async fn run(self, mut recorded: watch::Receiver<()>) {
        let mut correlator = Correlator::default();
        loop {
            // Each series is written once, with its latest record.
            let last_written_stamp = correlator.stamp;
            let mut due = BTreeMap::new();
            for record in self.backlog.take_batch() {
                let series = correlator.correlate(&record, &self.entropy);
                if !series.is_spam || due.contains_key(&series.stamp) {
                    due.insert(series.stamp, (series, record));
                }
            }
            if due.is_empty() && self.backlog.is_empty() && recorded.changed().await.is_err() {
                return;
            }

            let writes = due
                .into_values()
                .map(|(series, record)| self.write(series, *record, series.stamp <= last_written_stamp));
            for error in join_all(writes).await.into_iter().filter_map(Result::err) {
                // Events are best effort, and an event about this failure would recurse.
                tracing::debug!(%error, "failed to write an event");
            }
        }
    }

    async fn write(&self, series: Series, record: Record, was_written: bool) -> kube::Result<()> {
        self.limiter.acquire().await;

        let Record { object, kind, reason, note, .. } = record;
        let is_combined = series.message_digest.is_none();
        let note = if is_combined { truncate_message(format!("{COMBINED_PREFIX}{note}")) } else { note };
        let api: Api<Event> =
            Api::namespaced(self.client.clone(), object.namespace.as_deref().unwrap_or("default"));
        let name = event_name(object.name.as_deref().unwrap_or("object"), series.stamp);

        if was_written {
            let patch = serde_json::json!({"count": series.count, "lastTimestamp": Time(series.last), "message": note});
            match api.merge(&name, patch).await {
                // It has expired, or was never written.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                other => return other.map(drop),
            }
        }

        let event = Event {
            metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
            involved_object: object,
            type_: Some(kind.name().to_owned()),
            reason: Some(reason),
            message: Some(note),
            count: Some(series.count),
            first_timestamp: Some(Time(series.first)),
            last_timestamp: Some(Time(series.last)),
            reporting_component: self.source.component.clone(),
            reporting_instance: self.source.host.clone(),
            source: Some(self.source.clone()),
            ..Event::default()
        };
        api.post(&event).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_a_name_whatever_its_object_is_called() {
        assert_eq!(event_name("web-0", 255), "web-0.00000000000000ff");
        for object in ["a".repeat(253), "system:node".to_owned()] {
            let name = event_name(&object, 1);
            assert!(is_dns1123_subdomain(&name).is_empty(), "{name}");
        }
    }

    #[test]
    fn repeats_are_counted_and_many_similar_events_combined() {
        let mut correlator = Correlator::default();
        let entropy = Entropy::seeded(1);
        let mut emit = |reason: &str, note: usize, minute: i64| {
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
            let object = ObjectReference::default();
            let reason = reason.to_owned();
            correlator.correlate(
                &Record { object, kind: EventType::Normal, reason, note: note.to_string(), at },
                &entropy,
            )
        };
        let own: Vec<Series> = (0..MAX_SIMILAR).map(|note| emit("Created", note, 0)).collect();
        assert!(own.is_sorted_by(|a, b| a.stamp < b.stamp), "names tell the order");
        for (reason, note, minute, combined, count) in [
            ("Created", 0, 1, false, 2),
            ("Created", 20, 1, true, 1),
            ("Created", 21, 2, true, 2),
            ("Deleted", 22, 2, false, 1),
            ("Created", 23, 13, false, 1),
        ] {
            let series = emit(reason, note, minute);
            assert_eq!((series.message_digest.is_none(), series.count), (combined, count), "{note}");
        }
        for reason in 0..2 * MAX_TOPICS {
            emit(&reason.to_string(), 0, 14);
        }
        assert!(correlator.topics.len() <= MAX_TOPICS + 1);
    }

    #[test]
    fn a_flood_of_events_neither_displaces_nor_delays_those_of_another_namespace() {
        let record = |namespace: &str| {
            let object = ObjectReference { namespace: Some(namespace.to_owned()), ..Default::default() };
            let (reason, note) = Default::default();
            Box::new(Record { object, kind: EventType::Normal, reason, note, at: Timestamp::UNIX_EPOCH })
        };
        let namespace_of = |record: Box<Record>| record.object.namespace.expect("it has one");
        let backlog = Backlog::default();
        for _ in 0..2 * MAX_QUEUED {
            backlog.push(record("busy"));
        }

        assert_eq!(backlog.push(record("quiet")).map(namespace_of).as_deref(), Some("busy"));
        assert_eq!(backlog.0.lock().len(), MAX_QUEUED);
        assert_eq!(backlog.take_batch().nth(1).map(namespace_of).as_deref(), Some("quiet"));
    }

    #[test]
    fn after_a_burst_a_repeat_is_written_every_five_minutes() {
        let mut correlator = Correlator::default();
        let mut emit = |note: &str, second: i64| {
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(second);
            let record = Record {
                object: ObjectReference::default(),
                kind: EventType::Warning,
                reason: "Unhealthy".to_owned(),
                note: note.to_owned(),
                at,
            };
            correlator.correlate(&record, &Entropy::seeded(1))
        };

        let written: Vec<i32> = (0..700)
            .map(|second| emit("refused", second))
            .filter(|series| !series.is_spam)
            .map(|series| series.count)
            .collect();
        assert_eq!(written[23..], [24, 25, 301, 601]);
        assert!(!emit("timed out", 700).is_spam, "another message is news");
    }
}
