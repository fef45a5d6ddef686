//! Events: what happened to an object, for people to read. Repeats of one event raise its count instead of making
//! another, and so do many that differ in their notes alone. Best effort by design: the queue is bounded, an event that
//! cannot be written is logged and dropped, and nothing may depend on one.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use crate::Api;
use api_machinery::entropy::Entropy;
use api_machinery::names::is_dns1123_subdomain;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Patch, PatchParams};
use tokio::sync::mpsc;

use crate::Context;

/// Events that wait to be written.
const WAITING: usize = 1000;
/// Events that are written side by side: one after the other, each would wait for the disk by itself.
const AT_ONCE: usize = 256;
/// So many notes about one topic within [`LATELY`] are events of their own; further ones are combined, as client-go does.
const SIMILAR: usize = 9;
const LATELY: SignedDuration = SignedDuration::from_mins(10);
const COMBINED: &str = "(combined from similar events): ";
/// Topics whose repeats are recognised; the oldest are forgotten.
const REMEMBERED: usize = 4096;
/// Longest note that the API takes.
const NOTE: usize = 1024;

/// Whether an event is good news.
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
    /// The same for events that differ in nothing but their notes.
    fn topic(&self) -> u64 {
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &self.object;
        digest((kind, namespace, name, uid, field_path, self.kind.name(), &self.reason))
    }
}

/// Stands for texts that need only be recognised.
fn digest(texts: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(texts)
}

fn shortened(mut note: String) -> String {
    if note.len() > NOTE {
        note.truncate(note.floor_char_boundary(NOTE - 3));
        note.push_str("...");
    }
    note
}

/// Records events in the name of one component. Cheaply cloned.
#[derive(Clone)]
pub struct Recorder {
    records: mpsc::Sender<Box<Record>>,
    clock: api_machinery::clock::Clock,
}

impl Recorder {
    /// A recorder whose events say that they come from `component` (and from the node `host`, if it is one's).
    pub fn new(context: &Context, component: &str, host: Option<String>) -> Self {
        let (sender, receiver) = mpsc::channel(WAITING);
        let writer = Writer {
            client: context.client.clone(),
            entropy: context.entropy.clone(),
            source: EventSource { component: Some(component.to_owned()), host },
        };
        let shutdown = context.shutdown.clone();
        context.tasks.spawn(async move {
            shutdown.run_until_cancelled(writer.run(receiver)).await;
        });
        Self { records: sender, clock: context.clock.clone() }
    }

    /// Records that something happened to an object.
    pub fn event(&self, object: &ObjectReference, kind: EventType, reason: &str, note: impl Into<String>) {
        let (note, at) = (shortened(note.into()), self.clock.now());
        let record = Box::new(Record { object: object.clone(), kind, reason: reason.to_owned(), note, at });
        if let Err(error) = self.records.try_send(record) {
            tracing::warn!(%error, reason, "an event was dropped");
        }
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

/// The name of an event about an object, which may leave no room for more, or have a name that no event may have.
fn event_name(object: &str, stamp: u64) -> String {
    let name = format!("{object}.{stamp:016x}");
    if is_dns1123_subdomain(&name).is_empty() {
        name
    } else {
        format!("{:016x}.{stamp:016x}", digest(object))
    }
}

/// One Event object.
#[derive(Clone, Copy)]
struct Series {
    /// The digest of its note; `None` for the one that combines.
    note: Option<u64>,
    /// The end of its name. Later ones have higher ones: kubectl shows events of one second in the order of their names.
    stamp: u64,
    count: i32,
    first: Timestamp,
    last: Timestamp,
}

/// What has been said. Pure, but for chance.
#[derive(Default)]
struct Memory {
    topics: BTreeMap<u64, Vec<Series>>,
    stamp: u64,
}

impl Memory {
    /// Counts a record in the series that it belongs to.
    fn count(&mut self, record: &Record, entropy: &Entropy) -> Series {
        self.forget_oldest();
        let all = self.topics.entry(record.topic()).or_default();
        let mut note = Some(digest(&record.note));
        if !all.iter().any(|series| series.note == note) && all.len() >= SIMILAR {
            if all.iter().any(|series| record.at.duration_since(series.last) <= LATELY) {
                note = None;
            } else {
                all.clear();
            }
        }
        if let Some(series) = all.iter_mut().find(|series| series.note == note) {
            (series.count, series.last) = (series.count.saturating_add(1), record.at);
            return *series;
        }
        // Chance keeps apart what several components say in one millisecond.
        let stamp = record.at.as_millisecond().unsigned_abs() << 20 | entropy.below(1 << 20);
        self.stamp = stamp.max(self.stamp + 1);
        all.reserve_exact(1);
        *all.push_mut(Series { note, stamp: self.stamp, count: 1, first: record.at, last: record.at })
    }

    fn forget_oldest(&mut self) {
        if self.topics.len() > REMEMBERED {
            let age = |all: &Vec<Series>| all.iter().map(|series| (series.last, series.stamp)).max();
            let mut ages: Vec<_> = self.topics.values().map(age).collect();
            ages.sort_unstable();
            self.topics.retain(|_, all| age(all) >= ages[REMEMBERED / 2]);
        }
    }
}

struct Writer {
    client: kube::Client,
    entropy: Entropy,
    source: EventSource,
}

impl Writer {
    async fn run(self, mut records: mpsc::Receiver<Box<Record>>) {
        let (mut memory, mut taken) = (Memory::default(), Vec::new());
        while records.recv_many(&mut taken, AT_ONCE).await > 0 {
            // A series is written once, with the last that there is to say of it.
            let (known, mut due) = (memory.stamp, BTreeMap::new());
            for record in taken.drain(..) {
                let series = memory.count(&record, &self.entropy);
                due.insert(series.stamp, (series, record));
            }
            let writes =
                due.into_values().map(|(series, record)| self.write(series, *record, series.stamp <= known));
            for error in join_all(writes).await.into_iter().filter_map(Result::err) {
                // Nobody can act on it, and an event about an event would not end.
                tracing::debug!(%error, "an event was not written");
            }
        }
    }

    async fn write(&self, series: Series, record: Record, known: bool) -> kube::Result<()> {
        let Record { object, kind, reason, note, .. } = record;
        let note = if series.note.is_some() { note } else { shortened(format!("{COMBINED}{note}")) };
        let api: Api<Event> =
            Api::namespaced(self.client.clone(), object.namespace.as_deref().unwrap_or("default"));
        let name = event_name(object.name.as_deref().unwrap_or("object"), series.stamp);
        if known {
            let patch = serde_json::json!({"count": series.count, "lastTimestamp": Time(series.last), "message": note});
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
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
        let (mut memory, entropy) = (Memory::default(), Entropy::seeded(1));
        let mut say = |reason: &str, note: usize, minute: i64| {
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
            let (object, reason) = (ObjectReference::default(), reason.to_owned());
            memory.count(
                &Record { object, kind: EventType::Normal, reason, note: note.to_string(), at },
                &entropy,
            )
        };
        let own: Vec<Series> = (0..SIMILAR).map(|note| say("Created", note, 0)).collect();
        assert!(own.is_sorted_by(|a, b| a.stamp < b.stamp), "names tell the order");
        for (reason, note, minute, combined, count) in [
            ("Created", 0, 1, false, 2),
            ("Created", 20, 1, true, 1),
            ("Created", 21, 2, true, 2),
            ("Deleted", 22, 2, false, 1),
            ("Created", 23, 13, false, 1),
        ] {
            let series = say(reason, note, minute);
            assert_eq!((series.note.is_none(), series.count), (combined, count), "{note}");
        }
        for reason in 0..2 * REMEMBERED {
            say(&reason.to_string(), 0, 14);
        }
        assert!(memory.topics.len() <= REMEMBERED + 1);
    }
}
