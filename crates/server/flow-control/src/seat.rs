//! Gives concurrent requests access to a priority level: a request takes a [`Seat`] through its [`Class`].

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::attributes::Attributes;
use crate::estimate::Nanos;
use crate::level::{Demand, Flow, Level, Phase, Rejected, Ticket};
use crate::spec::SchemaSpec;

static SCHEMA_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
static LEVEL_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

pub fn nanos(duration: Duration) -> Nanos {
    duration.as_secs() * 1_000_000_000 + u64::from(duration.subsec_nanos())
}

/// The time of all levels, and the signal that their timer must be set anew.
#[derive(Debug)]
pub struct Timer {
    pub origin: Instant,
    pub changed: Notify,
}

impl Timer {
    pub fn now(&self) -> Nanos {
        nanos(self.origin.elapsed())
    }
}

/// A level behind its lock.
#[derive(Debug)]
pub struct SharedLevel {
    pub name: String,
    pub state: Mutex<Level>,
    pub timer: Arc<Timer>,
}

impl SharedLevel {
    /// Operates on the level at the current time.
    pub fn with<T>(&self, operation: impl FnOnce(&mut Level) -> T) -> T {
        let now = self.timer.now();
        let mut level = self.state.lock();
        level.advance(now);
        let result = operation(&mut level);
        if level.needs_timer() {
            level.arm_timer();
            self.timer.changed.notify_one();
        }
        result
    }
}

/// A FlowSchema with its priority level.
#[derive(Debug)]
pub struct Class {
    pub(crate) name: String,
    pub(crate) spec: SchemaSpec,
    pub(crate) level: Arc<SharedLevel>,
    /// The position of its statistics in the level.
    pub(crate) position: usize,
    /// The hash of its name.
    pub(crate) seed: u64,
    pub(crate) max_seats: u32,
    pub(crate) schema_uid: HeaderValue,
    pub(crate) level_uid: HeaderValue,
}

impl Class {
    /// The most seats that a request of this class is estimated at.
    pub fn max_seats(&self) -> u32 {
        self.max_seats
    }

    /// Adds the response headers that name the FlowSchema and the level. An aggregated server's own are kept.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        headers.append(&SCHEMA_HEADER, self.schema_uid.clone());
        headers.append(&LEVEL_HEADER, self.level_uid.clone());
    }

    /// Whether requests are in the queues of the priority level.
    pub fn has_waiting_requests(&self) -> bool {
        self.level.with(|level| level.set.seats_waiting > 0)
    }

    /// Takes a seat, or a position in a queue: see [`Seat::is_queued`].
    pub fn enter(&self, request: &Attributes<'_>, demand: Demand) -> Result<Seat, Rejected> {
        let flow =
            Flow { schema: self.position, seed: self.seed, distinguisher: self.spec.distinguisher(request) };
        let (ticket, phase) = self.level.with(|level| {
            let ticket = level.arrive(flow, request, demand)?;
            Ok((ticket, level.phase(ticket)))
        })?;
        Ok(Seat { level: self.level.clone(), ticket, queued: phase == Phase::Waiting })
    }
}

/// The seats of one request. Dropping it releases them, or leaves the queue.
#[derive(Debug)]
pub struct Seat {
    level: Arc<SharedLevel>,
    ticket: Ticket,
    queued: bool,
}

impl Seat {
    /// Whether the request must [`Seat::wait`] before it executes.
    pub fn is_queued(&self) -> bool {
        self.queued
    }

    /// Waits for dispatch, for at most `limit`.
    pub async fn wait(&self, limit: Duration) -> Result<(), Rejected> {
        let dispatched = std::future::poll_fn(|context| {
            let waiting = self.level.with(|level| level.wake_at_dispatch(self.ticket, context.waker()));
            if waiting { Poll::Pending } else { Poll::Ready(()) }
        });

        match tokio::time::timeout(limit, dispatched).await {
            Ok(()) => Ok(()),
            Err(_) => self.level.with(|level| level.time_out(self.ticket)),
        }
    }

    /// Releases the seats after `duration` at the latest. For requests whose pace a client or another server sets.
    pub fn release_within(&self, duration: Duration) {
        self.level.with(|level| level.expire_in(self.ticket, nanos(duration)));
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.level.with(|level| level.finish(self.ticket));
    }
}
