//! Shuffle sharding and fair queuing for one priority level.
//!
//! A flow is dealt a hand of queues, and a request joins the one with the least waiting work. Virtual time advances by the
//! service that each active queue would get under ideal sharing. A queue is charged for the work that it dispatches, and
//! the queue whose next request would finish first in virtual time goes next. Only active queues are stored.

use std::collections::{BTreeMap, VecDeque};

use crate::estimate::{Nanos, Work, seconds};
use crate::spec::{LimitResponse, Queuing};

/// The duration that is charged at dispatch, until the real one is known.
const ESTIMATED_DURATION: Nanos = 3_000_000;

/// Why a request was not dispatched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
    Cancelled,
}

/// What happened to a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// It executes, and is charged to this queue if the level has queues.
    Dispatched(Option<u32>),
    Queued(u32),
    Rejected(RejectReason),
}

#[derive(Clone, Copy, Debug)]
pub struct WaitingRequest {
    pub id: usize,
    pub work: Work,
    /// The virtual time of its arrival.
    arrived: f64,
}

#[derive(Debug, Default)]
pub struct Queue {
    pub waiting: VecDeque<WaitingRequest>,
    /// The estimated seat-seconds of `waiting`.
    pub waiting_work: f64,
    pub executing: u32,
    pub seats_in_use: u32,
    /// The virtual time at which its next request starts.
    pub next_dispatch: f64,
}

impl Queue {
    /// `None` if no request waits. `index` is this queue's.
    fn candidate(&self, index: u32) -> Option<Candidate> {
        let first = *self.waiting.front()?;
        // As in upstream's `boundNextDispatchLocked`, a queue cannot save up service from before this request arrived.
        let start = self.next_dispatch.max(first.arrived);
        let finish = start + first.work.seat_seconds(ESTIMATED_DURATION);
        Some(Candidate { index, first, start, finish })
    }

    fn start(&mut self, work: Work) {
        self.next_dispatch += work.seat_seconds(ESTIMATED_DURATION);
        self.executing += 1;
        self.seats_in_use += work.seats();
    }

    fn take(&mut self, position: usize) -> Option<WaitingRequest> {
        let request = self.waiting.remove(position)?;
        let remaining = self.waiting_work - request.work.seat_seconds(ESTIMATED_DURATION);
        self.waiting_work = if self.waiting.is_empty() { 0.0 } else { remaining };
        Some(request)
    }
}

/// The first request of a queue, with the virtual times at which it would start and finish.
struct Candidate {
    index: u32,
    first: WaitingRequest,
    start: f64,
    finish: f64,
}

/// The distinct queues of a flow. Compare upstream's `Dealer.Deal`.
fn deal_hand(mut flow: u64, queuing: Queuing) -> Vec<u32> {
    let mut sorted: Vec<u32> = Vec::with_capacity(queuing.hand_size as usize);
    let mut hand = Vec::with_capacity(queuing.hand_size as usize);
    for dealt in 0..queuing.hand_size {
        let remaining = u64::from(queuing.queues - dealt);
        let mut card = (flow % remaining) as u32;
        flow /= remaining;

        // `card` counts among the queues that are left, so those already dealt are skipped.
        let mut position = 0;
        while sorted.get(position).is_some_and(|taken| *taken <= card) {
            card += 1;
            position += 1;
        }
        sorted.insert(position, card);
        hand.push(card);
    }
    hand
}

/// The seats and the queues of a priority level.
#[derive(Debug)]
pub struct QueueSet {
    pub response: LimitResponse,
    /// The current concurrency limit, in seats.
    pub limit: u32,
    pub queues: BTreeMap<u32, Queue>,
    pub seats_in_use: u32,
    pub seats_waiting: u32,
    /// In seat-seconds since the level was last idle.
    pub virtual_time: f64,
    /// The queue that dispatched last. Ties go to the next one.
    last: u32,
}

impl QueueSet {
    pub fn new(response: LimitResponse, limit: u32) -> QueueSet {
        let queues = BTreeMap::new();
        QueueSet { response, limit, queues, seats_in_use: 0, seats_waiting: 0, virtual_time: 0.0, last: 0 }
    }

    /// The seats that are in use or waited for.
    pub fn demand(&self) -> u32 {
        self.seats_in_use + self.seats_waiting
    }

    pub fn advance(&mut self, elapsed: Nanos) {
        if self.queues.is_empty() {
            self.virtual_time = 0.0;
            return;
        }

        let served_seats = f64::from(self.demand().min(self.limit));
        self.virtual_time += seconds(elapsed) * served_seats / self.queues.len() as f64;
    }

    /// As in upstream's `canAccommodateSeatsLocked`, a request that is wider than the limit executes alone, or it never would.
    fn fits(&self, work: Work) -> bool {
        self.seats_in_use == 0
            || self.seats_in_use + work.seats() <= self.limit
            || self.response == LimitResponse::Exempt
    }

    fn queue(&mut self, index: u32) -> &mut Queue {
        let next_dispatch = self.virtual_time;
        self.queues.entry(index).or_insert_with(|| Queue { next_dispatch, ..Queue::default() })
    }

    /// Dispatches, queues or rejects a request. `flow` is called only if the level has queues. After `Queued`, the caller
    /// calls [`QueueSet::dispatch`].
    pub fn arrive(&mut self, id: usize, flow: impl FnOnce() -> u64, work: Work, unbounded: bool) -> Arrival {
        let LimitResponse::Queue(queuing) = self.response else {
            if !self.fits(work) {
                return Arrival::Rejected(RejectReason::ConcurrencyLimit);
            }
            self.seats_in_use += work.seats();
            return Arrival::Dispatched(None);
        };

        if self.seats_waiting == 0 && self.fits(work) {
            let first_card = (flow() % u64::from(queuing.queues)) as u32;
            let now = self.virtual_time;
            let queue = self.queue(first_card);
            // Without contention, the queue is neither charged for earlier service nor credited for service that it did not use.
            queue.next_dispatch = now;
            queue.start(work);
            self.seats_in_use += work.seats();
            return Arrival::Dispatched(Some(first_card));
        }

        // Floats that are not negative are ordered as their bits are.
        let load = |index: &u32| {
            self.queues.get(index).map_or((0, 0), |queue| (queue.waiting_work.to_bits(), queue.seats_in_use))
        };
        let index = deal_hand(flow(), queuing).into_iter().min_by_key(load).unwrap_or_default();
        let length = self.queues.get(&index).map_or(0, |queue| queue.waiting.len());
        if length >= queuing.length_limit as usize && !unbounded {
            return Arrival::Rejected(RejectReason::QueueFull);
        }

        let arrived = self.virtual_time;
        let queue = self.queue(index);
        queue.waiting.push_back(WaitingRequest { id, work, arrived });
        queue.waiting_work += work.seat_seconds(ESTIMATED_DURATION);
        self.seats_waiting += work.seats();
        Arrival::Queued(index)
    }

    /// Dispatches the request whose turn it is. `Err` names one that must wait for more seats; no other overtakes it.
    pub fn dispatch(&mut self) -> Option<Result<usize, usize>> {
        if self.seats_waiting == 0 {
            return None;
        }

        let round = self.queues.range(self.last + 1..).chain(self.queues.range(..=self.last));
        let candidates = round.filter_map(|(index, queue)| queue.candidate(*index));
        let Candidate { index, first, start, .. } =
            candidates.min_by(|a, b| a.finish.total_cmp(&b.finish))?;
        if !self.fits(first.work) {
            return Some(Err(first.id));
        }

        let queue = self.queue(index);
        queue.take(0);
        queue.next_dispatch = start;
        queue.start(first.work);

        self.seats_waiting -= first.work.seats();
        self.seats_in_use += first.work.seats();
        self.last = index;
        Some(Ok(first.id))
    }

    /// Removes a waiting request.
    pub fn cancel(&mut self, index: u32, id: usize) {
        let queue = self.queue(index);
        if let Some(position) = queue.waiting.iter().position(|request| request.id == id)
            && let Some(request) = queue.take(position)
        {
            self.seats_waiting -= request.work.seats();
        }
        self.remove_if_idle(index);
    }

    /// Releases the seats of a request that executed for `duration`, and corrects its queue's charge.
    pub fn release(&mut self, index: Option<u32>, work: Work, duration: Nanos) {
        self.seats_in_use -= work.seats();
        let Some(index) = index else { return };
        let queue = self.queue(index);
        queue.executing -= 1;
        queue.seats_in_use -= work.seats();
        queue.next_dispatch += work.seat_seconds(duration) - work.seat_seconds(ESTIMATED_DURATION);
        self.remove_if_idle(index);
    }

    fn remove_if_idle(&mut self, index: u32) {
        if self.queues.get(&index).is_some_and(|queue| queue.executing == 0 && queue.waiting.is_empty()) {
            self.queues.remove(&index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::attributes::hash;

    const MILLISECOND: Nanos = 1_000_000;

    fn queued(queues: u32, hand_size: u32, length_limit: u32, seats: u32) -> QueueSet {
        QueueSet::new(LimitResponse::Queue(Queuing { queues, hand_size, length_limit }), seats)
    }

    #[test]
    fn every_hand_of_distinct_queues_is_dealt_equally_often() {
        let queuing = Queuing { queues: 5, hand_size: 3, length_limit: 1 };
        let hands: BTreeSet<_> = (0..60).map(|flow| deal_hand(flow, queuing)).collect();
        assert_eq!(hands.len(), 5 * 4 * 3);
        for hand in hands {
            assert_eq!(hand.iter().filter(|card| **card < 5).collect::<BTreeSet<_>>().len(), 3, "{hand:?}");
        }
    }

    #[test]
    fn a_flow_fills_only_its_own_hand_and_another_waits_less_than_one_round() {
        let mut set = queued(64, 4, 10, 1);
        let noisy = |set: &mut QueueSet, id| set.arrive(id, || hash(0, "noisy"), Work::MINIMAL, false);
        let mut queue_of = BTreeMap::new();
        for id in 0..41 {
            match noisy(&mut set, id) {
                Arrival::Dispatched(Some(queue)) | Arrival::Queued(queue) => queue_of.insert(id, queue),
                other => panic!("request {id}: {other:?}"),
            };
        }
        assert_eq!(noisy(&mut set, 41), Arrival::Rejected(RejectReason::QueueFull));
        assert!(matches!(set.arrive(42, || hash(0, "quiet"), Work::MINIMAL, false), Arrival::Queued(_)));
        let mut running = 0;
        let mut ahead = 0;
        while running != 42 {
            set.advance(MILLISECOND);
            set.release(Some(queue_of[&running]), Work::MINIMAL, MILLISECOND);
            running = set.dispatch().expect("a waiting request").expect("a free seat");
            ahead += 1;
        }
        assert!(ahead <= 5, "{ahead} dispatches");
    }

    #[test]
    fn backlogged_flows_get_equal_time_whatever_their_requests_cost() {
        let mut set = queued(2, 1, 1000, 1);
        let durations = [MILLISECOND, 20 * MILLISECOND];
        for id in 0..2000 {
            set.arrive(id, || id as u64 % 2, Work::MINIMAL, false);
        }
        let mut running = 0;
        let mut served = [0, 0];
        for _ in 0..800 {
            let flow = running % 2;
            set.advance(durations[flow]);
            set.release(Some(flow as u32), Work::MINIMAL, durations[flow]);
            served[flow] += durations[flow];
            running = set.dispatch().expect("a waiting request").expect("a free seat");
        }
        assert!(served[0].abs_diff(served[1]) <= 25 * MILLISECOND, "{served:?}");
    }

    #[test]
    fn a_wide_request_is_not_overtaken_and_may_exceed_the_limit_alone() {
        let mut set = queued(1, 1, 10, 2);
        let wide = Work::list(1_000_000, 5);
        assert_eq!(set.arrive(0, || 0, Work::MINIMAL, false), Arrival::Dispatched(Some(0)));
        assert_eq!(set.arrive(1, || 0, wide, false), Arrival::Queued(0));
        assert_eq!(set.arrive(2, || 0, Work::MINIMAL, false), Arrival::Queued(0));
        assert_eq!(set.dispatch(), Some(Err(1)));
        set.release(Some(0), Work::MINIMAL, 1);
        assert_eq!([set.dispatch(), set.dispatch()], [Some(Ok(1)), Some(Err(2))]);
        set.cancel(0, 2);
        set.release(Some(0), wide, 1);
        assert_eq!((set.demand(), set.queues.len(), set.dispatch()), (0, 0, None));
    }

    #[test]
    fn levels_without_queues_reject_or_are_exempt() {
        for (response, second) in [
            (LimitResponse::Reject, Arrival::Rejected(RejectReason::ConcurrencyLimit)),
            (LimitResponse::Exempt, Arrival::Dispatched(None)),
        ] {
            let mut set = QueueSet::new(response, 1);
            assert_eq!(set.arrive(0, || 0, Work::MINIMAL, false), Arrival::Dispatched(None));
            assert_eq!(set.arrive(1, || 0, Work::MINIMAL, false), second);
        }
    }
}
