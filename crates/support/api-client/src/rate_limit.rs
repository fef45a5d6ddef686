//! A token bucket, for settings that come as a rate and a burst, such as `eventRecordQPS` and `eventBurst`.

use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

/// A sustained rate, and how many operations may exceed it at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Operations per second; at least 1.
    pub per_second: u32,
    /// The size of the bucket; at least 1.
    pub burst: u32,
}

/// Delays operations so that they keep to a [`Rate`].
#[derive(Debug)]
pub struct RateLimiter {
    rate: Option<Rate>,
    /// When the bucket is full again.
    full_at: Mutex<Instant>,
}

impl RateLimiter {
    /// Without a rate nothing is delayed.
    pub fn new(rate: Option<Rate>) -> Self {
        Self { rate, full_at: Mutex::new(Instant::now()) }
    }

    /// Takes a token, and waits if there is none.
    pub async fn acquire(&self) {
        let Some(rate) = self.rate else { return };
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        let time_until_full = {
            let mut full_at = self.full_at.lock();
            let now = Instant::now();
            *full_at = (*full_at).max(now) + interval;
            *full_at - now
        };

        let delay = time_until_full.saturating_sub(interval * rate.burst.max(1));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_at_once_and_the_rest_at_the_rate() {
        let limiter = RateLimiter::new(Some(Rate { per_second: 2, burst: 3 }));
        for _ in 0..2 {
            let began = Instant::now();
            let mut millis = Vec::new();
            for _ in 0..5 {
                limiter.acquire().await;
                millis.push(began.elapsed().as_millis());
            }
            assert_eq!(millis, [0, 0, 0, 500, 1000]);
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
    }
}
