//! A bounded buffer of events, which readers follow by sequence number.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::object::CachedObject;
use super::retention::batch_length;

/// The capacity of a ring of a small resource.
const BASE_CAPACITY: Capacity = Capacity { events: 2048, bytes: 4 << 20 };
/// The bytes by which a watcher of a small resource may fall behind: the base capacity's events, if they are typical pods.
const MIN_UNREAD_BYTES: usize = 16 << 20;
/// Events that a ring keeps however large they are, unless memory is short.
pub(super) const MIN_EVENTS: usize = 64;
/// Upstream's limit.
const MAX_EVENTS: usize = 100 << 10;
/// The history exceeds its capacity to keep events this long, as upstream's does: the interval of bookmarks, and time to
/// reconnect. So a watch can always resume from its last bookmark, unless memory is short.
const RESUME_WINDOW: Duration = Duration::from_secs(75);
/// Older events go even if there is capacity, as etcd's do by then. Otherwise the rings of a small cluster fill for weeks.
const MAX_AGE: Duration = Duration::from_mins(10);
/// So many stay whatever their age, as upstream.
const MIN_AGED_EVENTS: usize = 100;

/// How many events a ring keeps, and how many bytes of stored objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    events: usize,
    bytes: usize,
}

impl Capacity {
    /// A quarter of a resource's objects: the longer a relist takes, the further a watcher may fall behind.
    pub fn of_resource(objects: usize, bytes: usize) -> Capacity {
        Capacity {
            events: (objects / 4).clamp(BASE_CAPACITY.events, MAX_EVENTS),
            bytes: (bytes / 4).max(BASE_CAPACITY.bytes),
        }
    }

    /// Unlike the history, a ring of unread events is usually empty, so room for a burst costs nothing.
    pub fn for_unread_events(self) -> Capacity {
        Capacity { bytes: self.bytes.max(MIN_UNREAD_BYTES), ..self }
    }
}

/// A change to one object.
#[derive(Debug)]
pub struct Event {
    /// The revision of the change.
    pub revision: u64,
    /// Its sequence number in the history.
    pub sequence: u64,
    /// When the cache received it.
    pub received: Instant,
    /// The new state, or the last one at the revision of the deletion.
    pub object: Arc<CachedObject>,
    /// The state before; `None` when the object is new.
    pub previous: Option<Arc<CachedObject>>,
    /// Whether the object is gone.
    pub deleted: bool,
}

impl Event {
    /// The size of its larger state.
    fn size(&self) -> usize {
        self.object.size().max(self.previous.as_ref().map_or(0, |previous| previous.size()))
    }
}

#[derive(Debug, Default)]
pub(super) struct Ring {
    /// Sequence number of the front event.
    pub first: u64,
    pub events: VecDeque<Arc<Event>>,
    bytes: usize,
}

impl Ring {
    pub fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.size();
        self.events.push_back(event);
    }

    fn exceeds(&self, capacity: Capacity) -> bool {
        let length = self.events.len();
        length > capacity.events || (self.bytes > capacity.bytes && length > MIN_EVENTS)
    }

    /// Drops the oldest events beyond the capacity.
    pub fn limit(&mut self, capacity: Capacity) {
        while self.exceeds(capacity) {
            self.pop();
        }
    }

    /// Like [`Ring::limit`], but keeps the events of the [`RESUME_WINDOW`], and drops those beyond [`MAX_AGE`].
    /// Returns the revision of the last one dropped.
    pub fn expire(&mut self, capacity: Capacity, now: Instant) -> Option<u64> {
        let mut last = None;
        while self.exceeds(capacity) {
            let is_recent = now < self.events.front()?.received + RESUME_WINDOW;
            if is_recent && self.events.len() <= MAX_EVENTS {
                break;
            }
            last = Some(self.pop()?.revision);
        }

        while self.events.len() > MIN_AGED_EVENTS && now >= self.events.front()?.received + MAX_AGE {
            last = Some(self.pop()?.revision);
        }
        last
    }

    /// Drops all events and frees their buffer.
    pub fn clear(&mut self) {
        *self = Ring { first: self.next_sequence(), ..Ring::default() };
    }

    fn pop(&mut self) -> Option<Arc<Event>> {
        let dropped = self.events.pop_front()?;
        self.bytes -= dropped.size();
        self.first += 1;
        Some(dropped)
    }

    /// Drops the oldest events until at most `bytes` are left. Returns the revision of the last one dropped.
    pub fn trim(&mut self, bytes: usize) -> Option<u64> {
        let mut last = None;
        while self.bytes > bytes {
            last = Some(self.pop()?.revision);
        }
        last
    }

    /// Events from a sequence number on, up to `max_count` and `bytes` or one larger; `None` if it was dropped.
    pub fn read(&self, from: u64, max_count: usize, bytes: usize) -> Option<Vec<Arc<Event>>> {
        let start = usize::try_from(from.checked_sub(self.first)?).unwrap_or(usize::MAX);
        let waiting = self.events.iter().skip(start).take(max_count);
        let count = batch_length(waiting.clone().map(|event| event.size()), bytes);
        Some(waiting.take(count).cloned().collect())
    }

    pub fn next_sequence(&self) -> u64 {
        self.first + self.events.len() as u64
    }
}
