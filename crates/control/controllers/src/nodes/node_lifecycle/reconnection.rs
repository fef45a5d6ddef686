//! Tells a dead node from one that is still waiting to reconnect. Pure.
//!
//! After a restart of an API server, thousands of nodes can take longer than their grace period to get through. Marking the last of
//! them would take their pods out of all Services, and add to the server's load. So a node is not marked while others that fell
//! silent with it are still returning. Upstream has no such rule.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::zones::{MISSED_AFTER, RENEW_INTERVAL};

/// The silence after which a node is marked in any case.
const MAX_SILENCE: Duration = Duration::from_secs(300);

/// A renewal by a node that had missed some.
struct LateRenewal {
    silent_since: Instant,
    at: Instant,
}

/// The recent late renewals, oldest first.
#[derive(Default)]
pub struct Reconnections(VecDeque<LateRenewal>);

impl Reconnections {
    /// Records a Lease renewal by a node whose previous heartbeat was at `silent_since`.
    pub fn observe_renewal(&mut self, silent_since: Instant, now: Instant) {
        while self.0.front().is_some_and(|renewal| renewal.at + MISSED_AFTER <= now) {
            self.0.pop_front();
        }
        if now - silent_since >= MISSED_AFTER {
            self.0.push_back(LateRenewal { silent_since, at: now });
        }
    }

    /// How much longer to wait for a node whose last heartbeat was at `silent_since`.
    pub fn extra_grace(&self, silent_since: Instant, now: Instant) -> Option<Duration> {
        // A node that flaps counts only once, because its next silence begins later.
        let together =
            silent_since.checked_sub(RENEW_INTERVAL).unwrap_or(silent_since)..=silent_since + RENEW_INTERVAL;
        let latest = self.0.iter().rev().find(|renewal| together.contains(&renewal.silent_since))?;

        let until = (latest.at + MISSED_AFTER).min(silent_since + MAX_SILENCE);
        (now < until).then(|| until - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_fell_silent_together_extend_the_grace_period() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        // The node has been silent since 100.
        let cases = [
            ("together", 105, 145, 150, Some(15)),
            ("on time", 135, 145, 150, None),
            ("long ago", 105, 128, 150, None),
            ("down since earlier", 10, 145, 150, None),
            ("flapping", 125, 148, 150, None),
            ("near the limit", 100, 390, 395, Some(5)),
            ("at the limit", 100, 399, 400, None),
        ];

        for (name, silent_since, renewed, now, expected) in cases {
            let mut reconnections = Reconnections::default();
            reconnections.observe_renewal(at(silent_since), at(renewed));
            assert_eq!(
                reconnections.extra_grace(at(100), at(now)),
                expected.map(Duration::from_secs),
                "{name}"
            );
        }
    }
}
