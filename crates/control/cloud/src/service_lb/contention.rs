//! Notices that another controller keeps undoing a Service's status, as MetalLB does while it has no address to give, and
//! backs off. Pure.

use std::time::Duration;

use tokio::time::Instant;
use transport::retry::Backoff;

use super::plan::Assignment;

/// How often a status is restored before delays and warnings begin. A person may have cleared it.
const FREE_RESTORES: u32 = 2;
const BACKOFF: Backoff = Backoff::from_millis(5_000, 300_000);
/// Earlier restores no longer count after this time without one. Longer than the longest backoff.
const QUIET_PERIOD: Duration = Duration::from_mins(10);

pub(super) const REASON: &str = "LoadBalancerConflict";
pub(super) const MESSAGE: &str = "servicelb conflicts with another controller that keeps overwriting the Service's status, \
    and backs off. To use another load balancer, start the servers with --disable servicelb, or set a loadBalancerClass";

/// The last status that was written to a Service.
pub(super) struct LastWrite {
    assignment: Assignment,
    at: Instant,
    /// How often in a row the same status had to be written again.
    restores: u32,
}

impl LastWrite {
    /// Records a successful write. Writes are conditional, so one that repeats the last proves that somebody undid that.
    pub fn record(previous: Option<&Self>, assignment: &Assignment, now: Instant) -> Self {
        let restores = match previous {
            Some(last) if last.assignment == *assignment && now < last.at + QUIET_PERIOD => {
                last.restores.saturating_add(1)
            }
            _ => 0,
        };
        Self { assignment: assignment.clone(), at: now, restores }
    }

    pub fn is_contended(&self) -> bool {
        self.restores > FREE_RESTORES
    }

    /// The time for which a write has to wait, if any. A new assignment never waits.
    pub fn delayed_until(&self, assignment: &Assignment, now: Instant) -> Option<Instant> {
        if !self.is_contended() || self.assignment != *assignment {
            return None;
        }

        let due = self.at + BACKOFF.delay(self.restores - FREE_RESTORES - 1);
        (now < due).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_slow_down_until_the_assignment_changes_or_the_conflict_ends() {
        let assignment = Assignment::default();
        let mut now = Instant::now();
        let mut last = LastWrite::record(None, &assignment, now);

        for seconds in [0, 0, 0, 5, 10, 20, 40, 80, 160, 300, 300] {
            let due = last.delayed_until(&assignment, now).unwrap_or(now);
            assert_eq!(due - now, Duration::from_secs(seconds));
            now = due;
            assert_eq!(last.delayed_until(&assignment, now), None);
            last = LastWrite::record(Some(&last), &assignment, now);
        }

        let moved = Assignment {
            addresses: [std::net::IpAddr::from([192, 0, 2, 1])].into(),
            ..Assignment::default()
        };
        assert_eq!(last.delayed_until(&moved, now), None);
        assert!(!LastWrite::record(Some(&last), &moved, now).is_contended());
        assert!(!LastWrite::record(Some(&last), &assignment, now + QUIET_PERIOD).is_contended());
    }
}
