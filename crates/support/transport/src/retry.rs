//! The exponential backoff that every retry loop uses.
//!
//! A loop waits after *every* attempt that ends, also one that connected first: a peer that accepts a stream and closes it
//! at once must not cause a busy loop. Such loops need not call [`Backoff::reset`], because a long attempt resets it.

use std::time::Duration;

use tokio::time::Instant;

/// For listeners whose `accept` fails, usually for lack of file descriptors.
pub const ACCEPT: Backoff = Backoff::from_millis(20, 1000);

/// Delays that double from an initial one up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
    /// When the last delay ended, or will.
    resumed: Option<Instant>,
}

impl Backoff {
    /// A backoff that has seen no failure.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, retries: 0, resumed: None }
    }

    /// Like [`Backoff::new`], in milliseconds.
    pub const fn from_millis(initial: u64, max: u64) -> Self {
        Self::new(Duration::from_millis(initial), Duration::from_millis(max))
    }

    /// The delay after this many earlier retries, for callers that count per key.
    pub fn delay(&self, retries: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Records a failure and returns the delay before the next attempt. Starts over if the last attempt lasted longer than
    /// the maximum delay.
    pub fn next_delay(&mut self) -> Duration {
        if self.resumed.is_some_and(|resumed| resumed.elapsed() > self.max) {
            self.reset();
        }
        let delay = self.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        self.resumed = Instant::now().checked_add(delay);
        delay
    }

    /// Sleeps for [`Backoff::next_delay`].
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Starts over with the initial delay.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_double_and_start_over_only_after_a_long_attempt() {
        let mut backoff = Backoff::from_millis(100, 500);
        for (attempt, expected) in [(0, 100), (0, 200), (400, 400), (0, 500), (0, 500), (600, 100)] {
            tokio::time::sleep(Duration::from_millis(attempt)).await;
            let start = Instant::now();
            backoff.wait().await;
            assert_eq!(start.elapsed().as_millis(), expected);
        }
        assert_eq!(backoff.delay(u32::MAX), Duration::from_millis(500));
    }
}
