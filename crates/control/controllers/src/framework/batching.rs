//! Bounds the work of a burst of changes: the writes of intermediate states, and the reconciles of large objects.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::ObjectKey;
use api_client::workqueue::WorkQueue;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The delay of an intermediate state while few objects change.
const MIN_DELAY: Duration = Duration::from_millis(50);
/// The delay per object that is waiting. A controller writes about 20 intermediate states per second, which is
/// upstream's default limit for all its requests.
const DELAY_PER_OBJECT: Duration = Duration::from_millis(50);
/// The longest delay of a status.
pub(crate) const MAX_STATUS_DELAY: Duration = Duration::from_secs(10);
/// The longest delay of a new endpoint.
pub(crate) const MAX_ENDPOINT_DELAY: Duration = Duration::from_secs(2);

/// A reconcile of fewer pods or nodes is not paced.
const MIN_PACED_SIZE: usize = 100;
/// The time between reconciles per pod or node that they read: about ten times their cost.
const REST_PER_ITEM: Duration = Duration::from_micros(50);
const MAX_REST: Duration = Duration::from_secs(1);

/// Delays the write of a state that another is about to replace, so that a burst of changes causes one write.
pub(crate) struct Batching {
    max_delay: Duration,
    due: Mutex<BTreeMap<ObjectKey, Instant>>,
}

impl Batching {
    pub(crate) fn new(max_delay: Duration) -> Self {
        Self { max_delay, due: Mutex::default() }
    }

    /// How long the key's write must still wait; `None` if it is due. The wait starts with the first call, so further
    /// changes do not prolong it. The caller requeues the key.
    pub(crate) fn remaining_delay(&self, key: &ObjectKey, urgent: bool) -> Option<Duration> {
        let mut waiting = self.due.lock();
        let now = Instant::now();
        let due = waiting.get(key).copied();
        if urgent || due.is_some_and(|due| due <= now) {
            waiting.remove(key);
            return None;
        }
        if let Some(due) = due {
            return Some(due - now);
        }

        let delay = multiply(DELAY_PER_OBJECT, waiting.len()).clamp(MIN_DELAY, self.max_delay);
        waiting.insert(key.clone(), now + delay);
        Some(delay)
    }

    /// Forgets a key that has nothing to write.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.due.lock().remove(key);
    }
}

fn multiply(duration: Duration, count: usize) -> Duration {
    duration.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Spaces the reconciles of a key that reads `size` pods or nodes, so that their cost does not grow with its square.
pub(crate) fn pace(queue: &WorkQueue<ObjectKey>, key: &ObjectKey, size: usize) {
    if size >= MIN_PACED_SIZE {
        queue.hold_back(key, multiply(REST_PER_ITEM, size).min(MAX_REST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> ObjectKey {
        ObjectKey::new("n", number.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_once_unless_it_is_urgent() {
        let batching = Batching::new(MAX_STATUS_DELAY);
        assert_eq!(batching.remaining_delay(&key(0), true), None);
        assert_eq!(batching.remaining_delay(&key(0), false), Some(MIN_DELAY));
        tokio::time::advance(MIN_DELAY / 2).await;
        assert_eq!(
            batching.remaining_delay(&key(0), false),
            Some(MIN_DELAY / 2),
            "further changes do not prolong it"
        );
        tokio::time::advance(MIN_DELAY / 2).await;
        assert_eq!(batching.remaining_delay(&key(0), false), None);
        assert_eq!(batching.remaining_delay(&key(0), false), Some(MIN_DELAY));
        assert_eq!(batching.remaining_delay(&key(0), true), None);
        assert!(batching.due.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_grows_with_the_burst_up_to_a_limit() {
        let batching = Batching::new(MAX_ENDPOINT_DELAY);
        let delays: Vec<_> =
            (0..200).filter_map(|number| batching.remaining_delay(&key(number), false)).collect();
        assert_eq!(
            [delays[0], delays[20], delays[199]],
            [MIN_DELAY, Duration::from_secs(1), MAX_ENDPOINT_DELAY]
        );
    }
}
