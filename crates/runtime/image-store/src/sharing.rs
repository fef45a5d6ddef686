//! State that concurrent operations share.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use offload::Mutex;

/// One value for each key, for as long as somebody holds it.
#[derive(Default)]
pub struct SharedByKey<T>(Mutex<BTreeMap<String, Weak<T>>>);

impl<T: Default> SharedByKey<T> {
    pub fn get(&self, key: &str) -> Option<Arc<T>> {
        self.0.lock().get(key)?.upgrade()
    }

    pub fn get_or_create(&self, key: &str) -> Arc<T> {
        let mut values = self.0.lock();
        values.retain(|_, value| value.strong_count() > 0);
        let value = values.get(key).and_then(Weak::upgrade).unwrap_or_default();
        values.insert(key.to_owned(), Arc::downgrade(&value));
        value
    }
}
