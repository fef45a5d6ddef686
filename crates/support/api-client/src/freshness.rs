//! Read-your-writes for reconcilers: remembers the resourceVersion of the last write per key, and tells whether the
//! cache has caught up. If it has not, return [`crate::controller::Next::Done`]: the awaited change requeues the key.

use std::collections::BTreeMap;

use offload::Mutex;

/// The last writes of a reconciler.
#[derive(Debug)]
pub struct Freshness<T> {
    written: Mutex<BTreeMap<T, u64>>,
}

impl<T> Default for Freshness<T> {
    fn default() -> Self {
        Self { written: Mutex::new(BTreeMap::new()) }
    }
}

impl<T: Ord> Freshness<T> {
    /// Records the resourceVersion in the response to a write.
    pub fn record_write(&self, key: T, version: Option<&str>) {
        let Some(revision) = version.and_then(|version| version.parse::<u64>().ok()) else { return };
        let mut written = self.written.lock();
        let last = written.entry(key).or_default();
        *last = revision.max(*last);
    }

    /// Whether a cache that has seen `revision` shows all writes for the key.
    pub fn has_caught_up(&self, key: &T, revision: u64) -> bool {
        let mut written = self.written.lock();
        match written.get(key) {
            Some(last) if *last > revision => false,
            Some(_) => {
                written.remove(key);
                true
            }
            None => true,
        }
    }

    /// Forgets a deleted key.
    pub fn forget(&self, key: &T) {
        self.written.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_waits_for_its_newest_write_and_others_do_not() {
        let freshness = Freshness::default();
        freshness.record_write("a", Some("7"));
        freshness.record_write("a", Some("5"));
        assert!(!freshness.has_caught_up(&"a", 6));
        assert!(freshness.has_caught_up(&"b", 0));
        assert!(freshness.has_caught_up(&"a", 7));
    }
}
