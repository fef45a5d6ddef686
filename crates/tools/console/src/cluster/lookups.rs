//! The results of requests that cannot be watched. A stale result is served while its successor is read.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::background::Background;
use crate::api::{REQUEST_TIMEOUT, Unavailable};
use crate::containment;

const MAX_LOOKUPS: usize = 1024;
const MAX_CONCURRENT: usize = 16;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// After a response that was too large, a timeout of the rules, or a panic. Another attempt would probably cost as much, and end the same way.
const COSTLY_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// However often its source changes, a lookup takes about 5% of a core, unless that needs a pause over the maximum.
const IDLE_TIME_PER_BUSY_TIME: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(60);

pub type Loaded<T> = Result<Arc<T>, Unavailable>;
type Untyped = Loaded<dyn Any + Send + Sync>;

/// When a result is read again.
#[derive(Clone, Copy)]
pub struct Freshness {
    max_age: Duration,
    version: u64,
}

impl Freshness {
    pub fn seconds(max_age: u64) -> Freshness {
        Freshness { max_age: Duration::from_secs(max_age), version: 0 }
    }

    /// Also when this number, which comes from a watch, changes.
    pub fn or_change_of(self, version: u64) -> Freshness {
        Freshness { version, ..self }
    }
}

struct Slot {
    result: Untyped,
    version: u64,
    last_used: Instant,
    not_before: Instant,
    expires: Instant,
    request: Option<AbortOnDropHandle<()>>,
}

#[derive(Clone)]
pub struct Lookups {
    slots: Arc<Mutex<BTreeMap<String, Slot>>>,
    permits: Arc<Semaphore>,
    background: Background,
}

impl Lookups {
    pub fn new(background: Background) -> Lookups {
        Lookups { slots: Arc::default(), permits: Arc::new(Semaphore::new(MAX_CONCURRENT)), background }
    }

    /// The latest result for `key`. `read` runs only if that is missing or stale.
    pub fn get<T: Any + Send + Sync>(
        &self,
        key: &str,
        freshness: Freshness,
        read: impl Future<Output = Result<T, Unavailable>> + Send + 'static,
    ) -> Loaded<T> {
        let read = Box::pin(async { Untyped::Ok(Arc::new(read.await?)) });
        Ok(self.get_untyped(key, freshness, read)?.downcast().expect("a key always has the same type"))
    }

    fn get_untyped(&self, key: &str, freshness: Freshness, read: BoxFuture<'static, Untyped>) -> Untyped {
        let now = Instant::now();
        let mut slots = self.slots.lock();
        if slots.len() >= MAX_LOOKUPS && !slots.contains_key(key) {
            let oldest = slots.values().map(|slot| slot.last_used).min();
            slots.retain(|_, slot| Some(slot.last_used) != oldest);
        }

        let slot = slots.entry(key.to_owned()).or_insert_with(|| Slot {
            result: Err(Unavailable::Loading),
            version: freshness.version,
            last_used: now,
            not_before: now,
            expires: now,
            request: None,
        });
        slot.last_used = now;

        let is_stale = now >= slot.expires || slot.version != freshness.version;
        if is_stale && now >= slot.not_before && slot.request.as_ref().is_none_or(|task| task.is_finished()) {
            slot.version = freshness.version;
            let refresh = self.clone().refresh(key.to_owned(), freshness.max_age, read);
            slot.request = Some(AbortOnDropHandle::new(self.background.spawn(Box::pin(refresh))));
        }
        slot.result.clone()
    }

    async fn refresh(self, key: String, max_age: Duration, read: BoxFuture<'static, Untyped>) {
        let _permit = self.permits.acquire().await;
        let started = Instant::now();
        let (outcome, busy_time) =
            why::with_busy_time(timeout(REQUEST_TIMEOUT, containment::run_async(read))).await;
        let result = match outcome {
            Ok(Ok(result)) => result,
            Ok(Err(failure)) => Err(failure.into()),
            Err(elapsed) => Err(elapsed.into()),
        };

        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(&key) else { return };

        let is_definite =
            result.as_ref().err().is_none_or(|error| error.has_code(403) || error.has_code(404));
        let lifetime = if is_definite { max_age } else { RETRY_INTERVAL };
        slot.expires = Instant::now() + lifetime;
        // What is expensive is repeated less often.
        let pause = (started.elapsed() * 4).max(MIN_INTERVAL).min(lifetime);
        slot.not_before = Instant::now() + pause.max(busy_time * IDLE_TIME_PER_BUSY_TIME).min(MAX_PAUSE);
        if matches!(
            result,
            Err(Unavailable::TooLarge | Unavailable::RulesTimedOut | Unavailable::Contained(_))
        ) {
            slot.not_before = slot.not_before.max(Instant::now() + COSTLY_RETRY_INTERVAL);
        }

        if slot.result.is_err() || !result.as_ref().is_err_and(Unavailable::is_outage) {
            slot.result = result;
        }
        self.background.notify();
    }

    pub fn evict_idle(&self) {
        self.slots.lock().retain(|_, slot| slot.last_used.elapsed() < IDLE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_result_outlasts_an_outage_but_not_a_refusal() {
        let lookups = Lookups::new(Background::new(CancellationToken::new()));
        let read = async |response: Result<u8, Unavailable>| {
            tokio::time::sleep(Duration::from_secs(5)).await;
            lookups.get("key", Freshness::seconds(1), async { response }).map(|number| *number)
        };
        let refusal = Unavailable::Refused { code: 403, message: "forbidden".into() };
        assert_eq!(read(Ok(1)).await, Err(Unavailable::Loading));
        assert_eq!(read(Err(Unavailable::Unreachable("down".into()))).await, Ok(1));
        assert_eq!(read(Err(refusal.clone())).await, Ok(1));
        assert_eq!(read(Ok(2)).await, Err(refusal));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_lookup_is_repeated_less_often_than_one_that_waits() {
        let lookups = Lookups::new(Background::new(CancellationToken::new()));
        let work = Duration::from_secs(3);
        let read = |key: &'static str, version: u64| {
            lookups.get(key, Freshness::seconds(10).or_change_of(version), async move {
                if key == "busy" {
                    tokio::time::advance(work).await
                } else {
                    tokio::time::sleep(work).await
                }
                Ok(version)
            })
        };

        for (key, expected) in [("busy", 1), ("waiting", 2)] {
            for version in [1, 2] {
                assert_ne!(read(key, version), Ok(Arc::new(version)));
                tokio::time::sleep(Duration::from_secs(20)).await;
            }
            assert_eq!(read(key, 2), Ok(Arc::new(expected)), "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_is_the_result_and_is_not_repeated_at_once() {
        let lookups = Lookups::new(Background::new(CancellationToken::new()));
        let freshness = Freshness::seconds(1);
        assert_eq!(
            lookups.get::<u8>("key", freshness, async { panic!("on purpose") }),
            Err(Unavailable::Loading)
        );

        for _ in 0..2 {
            tokio::time::sleep(RETRY_INTERVAL * 2).await;
            assert_eq!(
                lookups.get("key", freshness, async { Ok(1_u8) }),
                Err(containment::Failure::Panicked.into())
            );
        }
    }
}
