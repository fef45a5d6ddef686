//! A pool of bytes that requests wait for. Users take turns, however many requests each has waiting.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::tenant::{STRIPES, Tenant};

/// The longest wait, as in the queues of flow control.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The bytes that one permit stands for.
const UNIT: usize = 1024;

pub struct FairPool {
    free: Arc<Semaphore>,
    units: u32,
    /// Held by the one request of a user that is in the queue of `free`.
    turns: Box<[Mutex<()>]>,
}

impl FairPool {
    pub fn new(bytes: usize) -> FairPool {
        let units = u32::try_from(bytes / UNIT).unwrap_or(u32::MAX);
        let turns = (0..STRIPES).map(|_| Mutex::default()).collect();
        FairPool { free: Arc::new(Semaphore::new(units as usize)), units, turns }
    }

    /// Takes `bytes`, or the whole pool if that is smaller. `None` after the timeout.
    pub async fn acquire(&self, tenant: Tenant, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX).min(self.units);
        if let Ok(permit) = self.free.clone().try_acquire_many_owned(units) {
            return Some(permit);
        }

        let waiting = async {
            let _turn = self.turns[tenant.stripe()].lock().await;
            self.free.clone().acquire_many_owned(units).await.ok()
        };
        Box::pin(tokio::time::timeout(WAIT_TIMEOUT, waiting)).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn users_take_turns_and_none_starves() {
        let pool = FairPool::new(10 * UNIT);
        let order = std::sync::Mutex::new(Vec::new());
        let request = async |id: u64| {
            let _permit = pool.acquire(Tenant { id, is_system: false }, usize::MAX).await.expect("admitted");
            order.lock().expect("not poisoned").push(id);
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        futures::future::join_all([1, 1, 1, 1, 2].map(request)).await;
        assert_eq!(*order.lock().expect("not poisoned"), [1, 1, 2, 1, 1]);
        let _all = pool.acquire(Tenant::default(), 10 * UNIT).await.expect("everything was released");
        assert!(pool.acquire(Tenant::default(), 1).await.is_none());
    }
}
