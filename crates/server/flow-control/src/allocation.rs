//! Divides the server's seats among the priority levels: by shares, and then by demand as far as they may lend and borrow.

use crate::estimate::{MAX_SEATS, Nanos, seconds};
use crate::spec::{LevelSpec, LimitResponse};

/// How much of the smoothed demand carries over to the next period: a half-life of five minutes.
const SMOOTHING: f64 = 0.977;

/// The range in which a level's limit moves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    pub nominal: u32,
    pub lower: u32,
    pub upper: u32,
    /// The most seats that one request is estimated at, so that a flow cannot fill the level with one from each queue.
    pub max_seats: u32,
}

impl Bounds {
    pub fn of(spec: &LevelSpec, server_seats: u32, all_shares: u64) -> Bounds {
        let nominal = (u64::from(server_seats) * u64::from(spec.shares)).div_ceil(all_shares.max(1)) as u32;
        let part = |percent: u32| (f64::from(nominal) * f64::from(percent) / 100.0).round() as u32;
        let max_seats = match spec.response {
            LimitResponse::Queue(queuing) => {
                // Upstream's bound, from `finishQueueSetReconfigsLocked`.
                let fifteen_percent = (u64::from(nominal) * 15).div_ceil(100) as u32;
                fifteen_percent.min(nominal / queuing.hand_size).clamp(1, MAX_SEATS)
            }
            LimitResponse::Exempt | LimitResponse::Reject => MAX_SEATS,
        };

        Bounds {
            nominal,
            lower: nominal - part(spec.lendable_percent),
            upper: nominal.saturating_add(spec.borrowing_limit_percent.map_or(server_seats, part)),
            max_seats,
        }
    }
}

/// The seat demand of the last adjustment period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SeatDemand {
    pub high_watermark: u32,
    pub average: f64,
    pub deviation: f64,
    pub smoothed: f64,
}

/// Integrates the seat demand of the current adjustment period over time.
#[derive(Debug, Default)]
pub struct DemandIntegrator {
    duration: f64,
    sum: f64,
    squares: f64,
    highest: u32,
}

impl DemandIntegrator {
    pub fn add(&mut self, demand: u32, elapsed: Nanos) {
        let seats = f64::from(demand);
        let duration = seconds(elapsed);
        self.duration += duration;
        self.sum += seats * duration;
        self.squares += seats * seats * duration;
        self.highest = self.highest.max(demand);
    }

    /// Ends the period.
    pub fn reset(&mut self, previous: SeatDemand) -> SeatDemand {
        let DemandIntegrator { duration, sum, squares, highest } = std::mem::take(self);
        if duration <= 0.0 {
            return SeatDemand { high_watermark: highest, ..previous };
        }

        let average = sum / duration;
        let deviation = (squares / duration - average * average).max(0.0).sqrt();
        let envelope = average + deviation;
        let smoothed = envelope.max(SMOOTHING * previous.smoothed + (1.0 - SMOOTHING) * envelope);
        SeatDemand { high_watermark: highest, average, deviation, smoothed }
    }
}

/// A priority level's inputs to a seat adjustment.
#[derive(Clone, Copy, Debug)]
pub struct SeatClaim {
    pub exempt: bool,
    pub bounds: Bounds,
    pub demand: SeatDemand,
}

impl SeatClaim {
    /// The seats that it gets before any are lent: what it has recently used of its own.
    fn floor(&self) -> f64 {
        let used = self.demand.high_watermark;
        f64::from(self.bounds.lower.max(if self.exempt { used } else { used.min(self.bounds.nominal) }))
    }

    pub fn target(&self) -> f64 {
        self.floor().max(self.demand.smoothed)
    }

    fn scaled(&self, fraction: f64) -> f64 {
        (self.target() * fraction).min(f64::from(self.bounds.upper)).max(self.floor())
    }
}

/// The limit of each level, and the fraction of its target that a level gets unless a bound stops it. The cases are those of
/// upstream's `updateBorrowingLocked`.
pub fn allocate(claims: &[SeatClaim]) -> (Vec<u32>, f64) {
    let total_seats: f64 = claims.iter().map(|claim| f64::from(claim.bounds.nominal)).sum();
    let exempt_seats: f64 = claims.iter().filter(|claim| claim.exempt).map(SeatClaim::floor).sum();
    let available = total_seats - exempt_seats;

    let limited = || claims.iter().filter(|claim| !claim.exempt);
    let lowers: f64 = limited().map(|claim| f64::from(claim.bounds.lower)).sum();
    let floors: f64 = limited().map(SeatClaim::floor).sum();

    // Bisects for the largest fraction of their targets at which the limited levels fit.
    let mut fraction = 0.0;
    let mut too_large = total_seats;
    while available > floors && too_large - fraction > 1e-6 * too_large {
        let middle = (fraction + too_large) / 2.0;
        let needed: f64 = limited().map(|claim| claim.scaled(middle)).sum();
        if needed <= available {
            fraction = middle;
        } else {
            too_large = middle;
        }
    }

    let mut limits = Vec::with_capacity(claims.len());
    for claim in claims {
        let lower = f64::from(claim.bounds.lower);
        let limit = if claim.exempt {
            claim.floor()
        } else if available <= lowers {
            lower
        } else if available <= floors {
            lower + (claim.floor() - lower) * (available - lowers) / (floors - lowers)
        } else {
            claim.scaled(fraction)
        };
        limits.push(limit.round() as u32);
    }
    (limits, fraction)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::defaults;

    fn claim(lower: u32, upper: u32, demand: u32) -> SeatClaim {
        let bounds = Bounds { nominal: 50, lower, upper, max_seats: 1 };
        let demand = SeatDemand { high_watermark: demand, smoothed: demand.into(), ..SeatDemand::default() };
        SeatClaim { exempt: false, bounds, demand }
    }

    #[test]
    fn the_default_levels_get_upstreams_seats() {
        let specs: Vec<_> = defaults::levels().iter().map(LevelSpec::read).collect();
        let shares = specs.iter().map(|spec| u64::from(spec.shares)).sum();
        let bounds = specs.iter().map(|spec| Bounds::of(spec, 600, shares));
        let seats: Vec<_> = bounds.map(|bounds| (bounds.nominal, bounds.lower)).collect();
        assert_eq!(seats, [(0, 0), (13, 13), (74, 50), (98, 73), (25, 25), (98, 49), (245, 24), (49, 24)]);
    }

    #[test]
    fn idle_levels_lend_and_take_back() {
        for (claims, expected) in [
            ([claim(10, 999, 0), claim(10, 999, 0)], [50, 50]),
            ([claim(10, 999, 0), claim(10, 999, 500)], [10, 90]),
            ([claim(10, 999, 0), claim(10, 60, 500)], [40, 60]),
            ([claim(50, 999, 0), claim(10, 999, 500)], [50, 50]),
            ([claim(10, 999, 30), claim(10, 999, 500)], [30, 70]),
            ([claim(10, 999, 60), claim(10, 999, 500)], [50, 50]),
            ([claim(0, 50, 0), claim(0, 50, 0)], [0, 0]),
        ] {
            assert_eq!(allocate(&claims).0, expected, "{claims:?}");
        }
    }

    #[test]
    fn exempt_requests_take_only_lendable_seats() {
        let exempt = |demand| SeatClaim { exempt: true, bounds: Bounds::default(), ..claim(0, 0, demand) };
        assert_eq!(allocate(&[exempt(40), claim(10, 999, 50), claim(10, 999, 50)]).0, [40, 30, 30]);
        assert_eq!(allocate(&[exempt(500), claim(10, 999, 50), claim(20, 999, 50)]).0, [500, 10, 20]);
    }

    #[test]
    fn demand_rises_at_once_and_decays_slowly() {
        let mut integrator = DemandIntegrator::default();
        integrator.add(0, 1_000_000_000);
        integrator.add(10, 1_000_000_000);
        let busy = integrator.reset(SeatDemand::default());
        assert_eq!((busy.high_watermark, busy.average.round(), busy.smoothed.round()), (10, 5.0, 10.0));
        integrator.add(0, 1_000_000_000);
        let idle = integrator.reset(busy);
        assert!(idle.high_watermark == 0 && (9.7..9.8).contains(&idle.smoothed), "{idle:?}");
    }
}
