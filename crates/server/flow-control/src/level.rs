//! One priority level: its requests from arrival to release, and their statistics. Every operation is given the time.

use std::collections::BTreeSet;
use std::task::Waker;

use crate::allocation::{Bounds, DemandIntegrator, SeatDemand};
use crate::attributes::{Attributes, hash};
use crate::estimate::{Nanos, Work, seconds};
use crate::queues::{Arrival, QueueSet, RejectReason};
use crate::spec::{LevelSpec, LimitResponse};
use crate::statistics::{RetryAfter, SchemaStatistics, Utilization};

/// The records that an idle level keeps for reuse.
const SPARE_RECORDS: usize = 64;
/// The bytes of each attribute that are kept for `dump_requests`.
const MAX_DETAIL_BYTES: usize = 256;
/// Separates the details of a request. It is no part of valid UTF-8.
pub const DETAIL_SEPARATOR: u8 = 0xff;

/// What a request needs from its priority level.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// The estimated work.
    pub work: Work,
    /// For a write, the number of watches that its estimate is based on.
    pub watches: Option<u32>,
    /// Whether the request may exceed the queue length limit, because its sender limits its own concurrency.
    pub unbounded: bool,
}

/// A request that gets a 429.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The `Retry-After`, in seconds.
    pub retry_after: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Free,
    Waiting,
    Executing,
    /// It has finished after this duration, and its seats cover the notification of watches.
    Lingering(Nanos),
}

/// Identifies a request. It is stale once the request's record is free or reused.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    id: usize,
    serial: u64,
}

/// The flow of a request.
#[derive(Clone, Copy, Debug)]
pub struct Flow<'a> {
    /// The FlowSchema's position in [`Level::schemas`].
    pub schema: usize,
    /// The hash of the FlowSchema's name.
    pub seed: u64,
    pub distinguisher: &'a str,
}

/// A request. Records are reused with their buffers, so a request allocates nothing.
#[derive(Debug)]
pub struct RequestRecord {
    serial: u64,
    pub phase: Phase,
    pub schema: usize,
    pub queue: Option<u32>,
    pub work: Work,
    mutating: bool,
    watch: bool,
    pub arrived: Nanos,
    pub started: Nanos,
    /// When its seats are released at the latest.
    expires: Option<Nanos>,
    waker: Option<Waker>,
    /// Distinguisher, user, verb, path, namespace, name, group, version, resource and subresource.
    pub details: Vec<u8>,
}

fn write_details(details: &mut Vec<u8>, flow: &Flow<'_>, request: &Attributes<'_>) {
    let Attributes {
        user, verb, path, namespace, name, api_group, api_version, resource, subresource, ..
    } = *request;

    details.clear();
    for text in
        [flow.distinguisher, user, verb, path, namespace, name, api_group, api_version, resource, subresource]
    {
        details.extend_from_slice(&text.as_bytes()[..text.len().min(MAX_DETAIL_BYTES)]);
        details.push(DETAIL_SEPARATOR);
    }
}

/// The state of a priority level.
#[derive(Debug)]
pub struct Level {
    pub spec: LevelSpec,
    pub bounds: Bounds,
    pub set: QueueSet,
    pub records: Vec<RequestRecord>,
    free: Vec<usize>,
    serial: u64,
    expiries: BTreeSet<(Nanos, usize)>,
    /// The time of the last operation.
    now: Nanos,
    /// The time for which a timer is set.
    armed: Option<Nanos>,
    pub schemas: Vec<SchemaStatistics>,
    /// The read-only and the mutating requests that wait.
    pub waiting: [u32; 2],
    /// The executing requests.
    pub executing: [u32; 2],
    pub utilization: Utilization,
    integrator: DemandIntegrator,
    pub demand: SeatDemand,
    pub target: f64,
    retry_after: RetryAfter,
}

impl Level {
    pub fn new(spec: LevelSpec, now: Nanos) -> Level {
        Level {
            spec,
            bounds: Bounds::default(),
            set: QueueSet::new(spec.response, 0),
            records: Vec::new(),
            free: Vec::new(),
            serial: 0,
            expiries: BTreeSet::new(),
            now,
            armed: None,
            schemas: Vec::new(),
            waiting: [0; 2],
            executing: [0; 2],
            utilization: Utilization::default(),
            integrator: DemandIntegrator::default(),
            demand: SeatDemand::default(),
            target: 0.0,
            retry_after: RetryAfter::default(),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.set.demand() == 0
    }

    /// The position of a FlowSchema's statistics.
    pub fn register_schema(&mut self, name: &str) -> usize {
        if let Some(known) = self.schemas.iter().position(|schema| schema.name == name) {
            return known;
        }

        let unused = |schema: &SchemaStatistics| {
            schema.name.is_empty() && schema.waiting_seats + schema.executing_seats == 0
        };
        if let Some(position) = self.schemas.iter().position(unused) {
            self.schemas[position] = SchemaStatistics::new(name);
            return position;
        }

        self.schemas.push(SchemaStatistics::new(name));
        self.schemas.len() - 1
    }

    /// Moves to `now`, releasing the seats that have expired on the way.
    pub fn advance(&mut self, now: Nanos) {
        while let Some(&(expires, id)) = self.expiries.first()
            && expires <= now
        {
            self.integrate(expires);
            self.release(id);
        }
        self.integrate(now);
    }

    fn integrate(&mut self, now: Nanos) {
        // Threads read the clock before they take the lock.
        let elapsed = now.saturating_sub(self.now);
        self.now += elapsed;
        self.set.advance(elapsed);
        self.integrator.add(self.set.demand(), elapsed);

        let limit = f64::from(self.set.limit.max(1));
        let queue_capacity = match self.spec.response {
            LimitResponse::Queue(queuing) => f64::from(queuing.queues) * f64::from(queuing.length_limit),
            LimitResponse::Exempt | LimitResponse::Reject => 1.0,
        };

        let Utilization { seats, waiting_requests, executing_requests, demand } = &mut self.utilization;
        seats.observe(f64::from(self.set.seats_in_use) / limit, elapsed);
        demand.observe(f64::from(self.set.demand()) / limit, elapsed);
        executing_requests.observe(f64::from(self.executing[0] + self.executing[1]) / limit, elapsed);
        waiting_requests.observe(f64::from(self.waiting[0] + self.waiting[1]) / queue_capacity, elapsed);
    }

    /// Ends an adjustment period.
    pub fn end_period(&mut self) {
        self.demand = self.integrator.reset(self.demand);
        if self.is_idle() {
            self.records.truncate(SPARE_RECORDS);
            self.records.shrink_to_fit();
            self.free = (0..self.records.len()).collect();
        }
    }

    pub fn set_limit(&mut self, seats: u32) {
        self.set.response = self.spec.response;
        self.set.limit = seats;
        self.dispatch();
    }

    /// The time at which an expiry may let a waiting request execute. Without waiting requests no timer is needed.
    fn next_expiry(&self) -> Option<Nanos> {
        if self.set.seats_waiting == 0 {
            return None;
        }
        self.expiries.first().map(|(expires, _)| *expires)
    }

    /// The time for which the caller must set a timer that calls [`Level::advance`].
    pub fn arm_timer(&mut self) -> Option<Nanos> {
        self.armed = self.next_expiry();
        self.armed
    }

    /// Whether the timer must be set anew.
    pub fn needs_timer(&self) -> bool {
        let Some(expires) = self.next_expiry() else { return false };
        self.armed.is_none_or(|armed| expires < armed)
    }

    /// Dispatches, queues or rejects a request.
    pub fn arrive(
        &mut self,
        flow: Flow<'_>,
        request: &Attributes<'_>,
        demand: Demand,
    ) -> Result<Ticket, Rejected> {
        let Demand { work, watches, unbounded } = demand;
        let statistics = &mut self.schemas[flow.schema];
        statistics.seats.observe(work.seats().into(), 1);
        if let Some(count) = watches {
            statistics.watches.observe(count.into(), 1);
        }

        let id = self.free.last().copied().unwrap_or(self.records.len());
        let mutating = request.is_mutating();
        let arrival = self.set.arrive(id, || hash(flow.seed, flow.distinguisher), work, unbounded);
        let (phase, queue) = match arrival {
            Arrival::Rejected(reason) => {
                statistics.rejected[reason as usize] += 1;
                return Err(Rejected { retry_after: self.retry_after.reject(self.now) });
            }
            Arrival::Dispatched(queue) => {
                if queue.is_some() {
                    statistics.queue_length.observe(1.0, 1);
                }
                statistics.dispatch(work.seats(), 0);
                self.executing[usize::from(mutating)] += 1;
                (Phase::Executing, queue)
            }
            Arrival::Queued(queue) => {
                statistics.queue_length.observe(self.set.queues[&queue].waiting.len() as f64, 1);
                statistics.waiting_requests += 1;
                statistics.waiting_seats += work.seats();
                self.waiting[usize::from(mutating)] += 1;
                (Phase::Waiting, Some(queue))
            }
        };

        self.serial += 1;
        let mut details = match self.free.pop() {
            Some(reused) => std::mem::take(&mut self.records[reused].details),
            None => Vec::new(),
        };
        write_details(&mut details, &flow, request);
        let serial = self.serial;
        let record = RequestRecord {
            serial,
            phase,
            schema: flow.schema,
            queue,
            work,
            mutating,
            watch: request.verb == "watch",
            arrived: self.now,
            started: self.now,
            expires: None,
            waker: None,
            details,
        };
        match self.records.get_mut(id) {
            Some(reused) => *reused = record,
            None => self.records.push(record),
        }

        self.dispatch();
        Ok(Ticket { id, serial })
    }

    fn dispatch(&mut self) {
        while let Some(next) = self.set.dispatch() {
            let id = match next {
                Ok(id) => id,
                Err(blocked) => {
                    self.schemas[self.records[blocked].schema].no_accommodation += 1;
                    return;
                }
            };

            self.stop_waiting(id);
            let record = &mut self.records[id];
            record.phase = Phase::Executing;
            record.started = self.now;
            self.schemas[record.schema].dispatch(record.work.seats(), self.now - record.arrived);
            self.executing[usize::from(record.mutating)] += 1;
            if let Some(waker) = record.waker.take() {
                waker.wake();
            }
        }
    }

    fn stop_waiting(&mut self, id: usize) {
        let record = &self.records[id];
        self.schemas[record.schema].waiting_requests -= 1;
        self.schemas[record.schema].waiting_seats -= record.work.seats();
        self.waiting[usize::from(record.mutating)] -= 1;
    }

    pub fn phase(&self, ticket: Ticket) -> Phase {
        match self.records.get(ticket.id) {
            Some(record) if record.serial == ticket.serial => record.phase,
            _ => Phase::Free,
        }
    }

    /// Whether the request still waits. If so, `waker` is woken at its dispatch.
    pub fn wake_at_dispatch(&mut self, ticket: Ticket, waker: &Waker) -> bool {
        let waiting = self.phase(ticket) == Phase::Waiting;
        if waiting {
            self.records[ticket.id].waker = Some(waker.clone());
        }
        waiting
    }

    /// Rejects a request if it still waits.
    pub fn time_out(&mut self, ticket: Ticket) -> Result<(), Rejected> {
        if self.phase(ticket) != Phase::Waiting {
            return Ok(());
        }
        self.cancel(ticket.id, RejectReason::TimeOut);
        Err(Rejected { retry_after: self.retry_after.reject(self.now) })
    }

    fn cancel(&mut self, id: usize, reason: RejectReason) {
        self.stop_waiting(id);
        let record = &mut self.records[id];
        record.phase = Phase::Free;
        record.waker = None;

        let statistics = &mut self.schemas[record.schema];
        statistics.rejected[reason as usize] += 1;
        statistics.wait_until_rejection.observe(seconds(self.now - record.arrived), 1);

        self.set.cancel(record.queue.unwrap_or_default(), id);
        self.free.push(id);
        self.dispatch();
    }

    /// Releases the seats of an executing request after `duration`, unless it finishes earlier.
    pub fn expire_in(&mut self, ticket: Ticket, duration: Nanos) {
        if self.phase(ticket) == Phase::Executing {
            self.set_expiry(ticket.id, Some(self.now + duration));
        }
    }

    fn set_expiry(&mut self, id: usize, expires: Option<Nanos>) {
        if let Some(previous) = std::mem::replace(&mut self.records[id].expires, expires) {
            self.expiries.remove(&(previous, id));
        }
        if let Some(expires) = expires {
            self.expiries.insert((expires, id));
        }
    }

    /// The request has finished, or its client has gone.
    pub fn finish(&mut self, ticket: Ticket) {
        let id = ticket.id;
        match self.phase(ticket) {
            Phase::Waiting => self.cancel(id, RejectReason::Cancelled),
            Phase::Executing if self.records[id].work.additional_latency == 0 => self.release(id),
            Phase::Executing => {
                self.stop_executing(id);
                self.set_expiry(id, Some(self.now + self.records[id].work.additional_latency));
            }
            Phase::Free | Phase::Lingering(_) => {}
        }
    }

    /// Returns the duration of the execution.
    fn stop_executing(&mut self, id: usize) -> Nanos {
        let record = &mut self.records[id];
        if let Phase::Lingering(duration) = record.phase {
            return duration;
        }

        let duration = self.now - record.started;
        let statistics = &mut self.schemas[record.schema];
        statistics.executing_requests -= 1;
        let execution =
            if record.watch { &mut statistics.watch_execution } else { &mut statistics.regular_execution };
        execution.observe(seconds(duration), 1);

        self.executing[usize::from(record.mutating)] -= 1;
        record.phase = Phase::Lingering(duration);
        duration
    }

    fn release(&mut self, id: usize) {
        let duration = self.stop_executing(id);
        self.set_expiry(id, None);
        let record = &mut self.records[id];
        record.phase = Phase::Free;
        self.schemas[record.schema].executing_seats -= record.work.seats();

        self.set.release(record.queue, record.work, duration);
        self.free.push(id);
        self.dispatch();
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::entropy::Entropy;

    use super::*;
    use crate::spec::Queuing;

    const MILLISECOND: Nanos = 1_000_000;
    const QUEUE: LimitResponse = LimitResponse::Queue(Queuing { queues: 8, hand_size: 2, length_limit: 3 });

    fn level(seats: u32) -> Level {
        let spec =
            LevelSpec { response: QUEUE, shares: 1, lendable_percent: 0, borrowing_limit_percent: None };
        let mut level = Level::new(spec, 0);
        level.register_schema("schema");
        level.set_limit(seats);
        level
    }

    fn arrive(level: &mut Level, user: &str, work: Work) -> Result<Ticket, Rejected> {
        let flow = Flow { schema: 0, seed: 0, distinguisher: user };
        level.arrive(flow, &Attributes::default(), Demand { work, watches: None, unbounded: false })
    }

    #[test]
    fn seats_linger_after_a_write_with_watches() {
        let mut level = level(2);
        let write = arrive(&mut level, "a", Work::mutation(20, 10)).expect("free seats");
        level.finish(write);
        assert!(!level.needs_timer(), "no request waits");
        let next = arrive(&mut level, "b", Work::MINIMAL).expect("a queue");
        assert!(level.needs_timer());
        assert_eq!((level.phase(next), level.arm_timer()), (Phase::Waiting, Some(5 * MILLISECOND)));
        level.advance(5 * MILLISECOND);
        assert_eq!(level.phase(next), Phase::Executing);
    }

    #[test]
    fn an_expired_request_does_not_release_its_successor() {
        let mut level = level(1);
        let slow = arrive(&mut level, "a", Work::MINIMAL).expect("a free seat");
        level.expire_in(slow, MILLISECOND);
        level.advance(MILLISECOND);
        let next = arrive(&mut level, "b", Work::MINIMAL).expect("a free seat");
        level.finish(slow);
        assert_eq!((level.phase(next), level.set.seats_in_use), (Phase::Executing, 1));
    }

    #[test]
    fn every_seat_is_returned_whatever_the_order_of_events() {
        let mut level = level(4);
        let random = Entropy::seeded(1);
        let mut tickets = Vec::new();
        let mut arrivals = 0;
        for step in 0..20_000 {
            level.advance(step * MILLISECOND);
            let chosen = random.below(tickets.len().max(1) as u64) as usize;
            match (random.below(20), tickets.get(chosen).copied()) {
                (0, _) => {
                    level.spec.response = [QUEUE, QUEUE, LimitResponse::Reject][random.below(3) as usize];
                    level.set_limit(random.below(8) as u32);
                    level.end_period();
                }
                (1, Some(ticket)) => level.expire_in(ticket, random.below(9) * MILLISECOND),
                (2, Some(ticket)) => {
                    assert_eq!(level.phase(ticket) == Phase::Waiting, level.time_out(ticket).is_err())
                }
                (3..=9, Some(_)) => level.finish(tickets.swap_remove(chosen)),
                _ => {
                    let work = [Work::MINIMAL, Work::list(300_000, 3), Work::mutation(50, 2)]
                        [random.below(3) as usize];
                    tickets.extend(arrive(&mut level, &random.below(5).to_string(), work));
                    arrivals += 1;
                }
            }
            assert!(
                level.set.seats_waiting == 0 || level.set.seats_in_use > 0,
                "requests wait at an empty level"
            );
        }
        tickets.into_iter().for_each(|ticket| level.finish(ticket));
        level.advance(30_000 * MILLISECOND);
        let statistics = &level.schemas[0];
        assert!(level.is_idle() && level.set.queues.is_empty() && level.free.len() == level.records.len());
        assert_eq!((level.waiting, level.executing), ([0; 2], [0; 2]));
        assert_eq!((statistics.waiting_seats, statistics.executing_seats), (0, 0));
        assert_eq!(statistics.dispatched + statistics.rejected.iter().sum::<u64>(), arrivals);
        assert!(statistics.rejected.iter().all(|count| *count > 0), "{:?}", statistics.rejected);
    }
}
