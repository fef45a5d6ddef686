//! Spaces a client's attempts to connect, so that the nodes of a cluster do not all reach a restarted server at once.
//!
//! The delay is a fraction of the outage so far. A program that waits for a starting server is then hardly later than without it,
//! while the nodes of a large cluster, whose server takes a minute to start, are spread over seconds.

use std::time::Duration;

use api_machinery::entropy::Entropy;
use tokio::time::Instant;

const MAX_DELAY: Duration = Duration::from_secs(10);
const OUTAGE_DIVISOR: u32 = 8;
/// A failure this long after the previous one begins a new outage. It exceeds the delay and the timeouts of one attempt.
const NEW_OUTAGE_AFTER: Duration = Duration::from_secs(60);

/// Consecutive failures to connect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    began: Instant,
    /// The earliest time for the next attempt.
    pub(super) retry_at: Instant,
}

impl Outage {
    /// The outage after one more failure.
    pub(super) fn after_failure(previous: Option<Self>, now: Instant, entropy: &Entropy) -> Self {
        let began = match previous {
            Some(outage) if now < outage.retry_at + NEW_OUTAGE_AFTER => outage.began,
            _ => now,
        };

        let delay = ((now - began) / OUTAGE_DIVISOR).min(MAX_DELAY);
        Self { began, retry_at: now + entropy.jitter(delay) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// How long after the server's return a client connects that tries as often as it may.
    fn lateness(downtime: Duration, entropy: &Entropy) -> Duration {
        let mut now = Instant::now();
        let back = now + downtime;
        let mut outage = None;
        while now < back {
            let next = Outage::after_failure(outage, now, entropy);
            now = next.retry_at + Duration::from_millis(10);
            outage = Some(next);
        }
        now - back
    }

    #[test]
    fn clients_are_spread_after_a_long_outage_and_prompt_after_a_short_one() {
        let entropy = Entropy::seeded(1);
        let mut by_second = BTreeMap::<u64, u32>::new();
        for _ in 0..1000 {
            assert!(lateness(Duration::from_secs(1), &entropy) < Duration::from_millis(150));
            *by_second.entry(lateness(Duration::from_secs(600), &entropy).as_secs()).or_default() += 1;
        }

        assert!(by_second.iter().all(|(second, clients)| *second <= 10 && *clients < 200), "{by_second:?}");
    }

    #[test]
    fn an_old_failure_is_forgotten() {
        let entropy = Entropy::seeded(1);
        let first = Outage::after_failure(None, Instant::now(), &entropy);

        let later = first.began + Duration::from_secs(3600);
        assert_eq!(Outage::after_failure(Some(first), later, &entropy).retry_at, later);
    }
}
