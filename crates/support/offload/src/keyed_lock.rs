//! An async lock per key.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Serializes the operations on each volume, image or claim. Only the locks in use are kept.
#[derive(Default)]
pub struct KeyedLock<K>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K: Ord> KeyedLock<K> {
    /// How many keys are locked or waited for.
    pub fn keys_in_use(&self) -> usize {
        self.0.lock().values().filter(|lock| lock.strong_count() > 0).count()
    }

    /// Waits for the lock of this key.
    pub async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(key, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}
