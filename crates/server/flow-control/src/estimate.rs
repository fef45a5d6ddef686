//! Work estimates: how many seats a request occupies. The constants are upstream's, so that a configuration carries over.

/// A time or a duration in nanoseconds.
pub(crate) type Nanos = u64;

const BYTES_PER_SEAT: u64 = 100_000;
/// Lists are streamed from the watch cache, so a longer one costs no more at any moment.
const MAX_LIST_BYTES: u64 = 1_000_000;
const WATCHES_PER_SEAT: u32 = 10;
/// The time for which one seat sends an event to its watches.
const EVENT_DURATION: Nanos = 5_000_000;
/// No request occupies more seats.
pub(crate) const MAX_SEATS: u32 = 10;

/// The estimated work of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    pub(crate) initial_seats: u32,
    /// The seats that notify watches after the response.
    pub(crate) final_seats: u32,
    /// How long that takes.
    pub(crate) additional_latency: Nanos,
}

impl Work {
    /// The work of a request for one object.
    pub const MINIMAL: Work = Work { initial_seats: 1, final_seats: 0, additional_latency: 0 };

    /// A list, or the initial events of a watch, of objects that total `bytes`.
    pub fn list(bytes: u64, max_seats: u32) -> Work {
        let seats = bytes.min(MAX_LIST_BYTES).div_ceil(BYTES_PER_SEAT) as u32;
        Work { initial_seats: seats.min(max_seats).max(1), ..Work::MINIMAL }
    }

    /// A write whose event goes to `watches` watches.
    pub fn mutation(watches: u32, max_seats: u32) -> Work {
        if watches < WATCHES_PER_SEAT {
            return Work::MINIMAL;
        }

        // As in upstream's `mutatingWorkEstimator`, work beyond `max_seats` is kept by holding the seats for longer.
        let wanted = watches.div_ceil(WATCHES_PER_SEAT);
        let final_seats = wanted.min(max_seats).max(1);
        let additional_latency = u64::from(wanted) * EVENT_DURATION / u64::from(final_seats);
        Work { initial_seats: 1, final_seats, additional_latency }
    }

    /// The seats that are reserved from dispatch to release.
    pub(crate) fn seats(self) -> u32 {
        self.initial_seats.max(self.final_seats)
    }

    /// The work in seat-seconds, if the request executes for `duration`.
    pub(crate) fn seat_seconds(self, duration: Nanos) -> f64 {
        let initial_work = u64::from(self.initial_seats) * duration;
        let final_work = u64::from(self.final_seats) * self.additional_latency;
        seconds(initial_work + final_work)
    }
}

pub(crate) fn seconds(time: Nanos) -> f64 {
    time as f64 * 1e-9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_a_seat_per_100_kb() {
        for (bytes, max_seats, seats) in [(0, 10, 1), (100_001, 10, 2), (1 << 40, 10, 10), (900_000, 3, 3)] {
            assert_eq!(Work::list(bytes, max_seats).seats(), seats, "{bytes}");
        }
    }

    #[test]
    fn watches_add_seats_and_then_time() {
        assert_eq!(Work::mutation(9, 10), Work::MINIMAL);
        for (watches, seats, milliseconds) in [(10, 1, 5), (29, 3, 5), (1000, 10, 50)] {
            let work = Work::mutation(watches, 10);
            assert_eq!((work.final_seats, work.additional_latency), (seats, milliseconds * 1_000_000));
        }
    }
}
