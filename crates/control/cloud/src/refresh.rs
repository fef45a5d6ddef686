//! Caches credentials, and renews them before they expire.

use std::sync::atomic::{AtomicBool, Ordering};

use api_machinery::clock::Clock;
use jiff::{SignedDuration, Timestamp};

use crate::provider::ProviderResult;

/// How long before their expiry credentials are renewed, unless that is more than half of their lifetime.
const RENEWAL_MARGIN: SignedDuration = SignedDuration::from_secs(300);
/// How long credentials without an expiry are used before their source is read again.
const REREAD_INTERVAL: SignedDuration = SignedDuration::from_secs(300);
/// The delay after a failed renewal, while the old credentials still work.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// Credentials and their expiry.
#[derive(Clone, Debug)]
pub struct Expiring<T> {
    /// A token or keys.
    pub value: T,
    /// `None` for static keys.
    pub expires: Option<Timestamp>,
}

struct Cached<T> {
    credentials: Expiring<T>,
    renew_at: Timestamp,
}

/// How long new credentials are used before they are renewed.
fn renewal_delay(expires: Option<Timestamp>, now: Timestamp) -> SignedDuration {
    let Some(expires) = expires else { return REREAD_INTERVAL };
    let lifetime = expires.duration_since(now);
    lifetime - RENEWAL_MARGIN.min(lifetime / 2)
}

/// The current credentials of a client.
pub struct CredentialCache<T> {
    clock: Clock,
    /// The lock is held while fetching, so concurrent requests fetch once.
    current: tokio::sync::Mutex<Option<Cached<T>>>,
    rejected: AtomicBool,
}

impl<T: Clone> CredentialCache<T> {
    /// An empty cache.
    pub fn new(clock: Clock) -> Self {
        Self { clock, current: tokio::sync::Mutex::default(), rejected: AtomicBool::new(false) }
    }

    /// The cached credentials, or the result of `fetch`, which is awaited only if they are due for renewal. If it fails,
    /// credentials that have not expired stay in use.
    pub async fn get(&self, fetch: impl Future<Output = ProviderResult<Expiring<T>>>) -> ProviderResult<T> {
        let mut current = self.current.lock().await;
        if self.rejected.swap(false, Ordering::Relaxed) {
            *current = None;
        }
        if let Some(cached) = &*current
            && self.clock.now() < cached.renew_at
        {
            return Ok(cached.credentials.value.clone());
        }

        let fetched = fetch.await;
        let now = self.clock.now();
        let previous = current.take().map(|cached| cached.credentials);
        let (credentials, delay) = match (fetched, previous) {
            (Ok(new), _) => {
                let delay = renewal_delay(new.expires, now);
                (new, delay)
            }
            (Err(error), Some(old)) if old.expires.is_none_or(|expires| now < expires) => {
                tracing::warn!(%error, "failed to renew cloud credentials; using the current ones");
                let left = old.expires.map_or(RETRY_DELAY, |expires| expires.duration_since(now));
                (old, RETRY_DELAY.min(left))
            }
            (Err(error), _) => return Err(error),
        };

        let value = credentials.value.clone();
        *current = Some(Cached { credentials, renew_at: now.checked_add(delay).unwrap_or(now) });
        Ok(value)
    }

    /// Drops credentials that the cloud has rejected.
    pub fn invalidate(&self) {
        self.rejected.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Duration;

    use super::*;
    use crate::provider::ProviderError;

    #[tokio::test(start_paused = true)]
    async fn credentials_are_renewed_early_and_survive_a_failed_renewal() {
        let clock = Clock::simulated(Timestamp::UNIX_EPOCH);
        let cache = CredentialCache::new(clock.clone());
        let hourly = |value: u32| {
            ready(Ok(Expiring { value, expires: Some(clock.now() + SignedDuration::from_hours(1)) }))
        };
        let failure = || ready(Err(ProviderError::Transient("unreachable".to_owned())));
        let minutes = |count: u64| tokio::time::sleep(Duration::from_secs(count * 60));
        assert_eq!(cache.get(hourly(1)).await, Ok(1));
        minutes(54).await;
        assert_eq!(cache.get(hourly(2)).await, Ok(1));
        minutes(2).await;
        assert_eq!(cache.get(failure()).await, Ok(1));
        assert_eq!(cache.get(hourly(3)).await, Ok(1), "a failed renewal is not repeated at once");
        minutes(1).await;
        assert_eq!(cache.get(hourly(4)).await, Ok(4));
        cache.invalidate();
        assert_eq!(cache.get(hourly(5)).await, Ok(5));
        minutes(61).await;
        assert!(cache.get(failure()).await.is_err(), "expired credentials are not used");
    }
}
