//! State that concurrent operations share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One value for each key, for as long as somebody holds it.
#[derive(Default)]
pub struct SharedByKey<T>(Mutex<BTreeMap<String, Weak<T>>>);

impl<T: Default> SharedByKey<T> {
    pub fn get(&self, key: &str) -> Option<Arc<T>> {
        lock(&self.0).get(key)?.upgrade()
    }

    pub fn get_or_create(&self, key: &str) -> Arc<T> {
        let mut values = lock(&self.0);
        values.retain(|_, value| value.strong_count() > 0);
        let value = values.get(key).and_then(Weak::upgrade).unwrap_or_default();
        values.insert(key.to_owned(), Arc::downgrade(&value));
        value
    }
}
