//! Counts the open watches that a write will notify, for its work estimate.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::attributes::{Attributes, hash};

/// The number of watches, by a hash of their resource, namespace and name.
#[derive(Debug, Default)]
pub struct WatchTracker(Mutex<BTreeMap<u64, u32>>);

/// Counts a watch until it is dropped.
#[derive(Debug)]
pub struct WatchRegistration {
    tracker: Arc<WatchTracker>,
    key: u64,
}

/// The keys of watches of all objects, of the request's namespace, and of its object.
fn scope_keys(request: &Attributes<'_>) -> [u64; 3] {
    let extend = |key: u64, text: &str| if text.is_empty() { key } else { hash(key, text) };
    let resource = hash(extend(0, request.api_group), request.resource);
    let namespace = extend(resource, request.namespace);
    [resource, namespace, extend(namespace, request.name)]
}

impl WatchTracker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.0.lock()
    }

    /// Counts a watch.
    pub fn register(self: &Arc<Self>, watch: &Attributes<'_>) -> WatchRegistration {
        let [.., key] = scope_keys(watch);
        *self.lock().entry(key).or_default() += 1;
        WatchRegistration { tracker: self.clone(), key }
    }

    /// The number of watches that may get the event of a write.
    pub fn count_interested(&self, write: &Attributes<'_>) -> u32 {
        let keys = scope_keys(write);
        let counts = self.lock();
        // Without a namespace or a name, neighbouring keys are equal and must count once.
        keys.chunk_by(u64::eq).filter_map(|same| counts.get(&same[0])).sum()
    }
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        let mut counts = self.tracker.lock();
        if let Some(count) = counts.remove(&self.key)
            && count > 1
        {
            counts.insert(self.key, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_the_watches_of_its_resource_namespace_and_name() {
        let of =
            |resource, namespace, name| Attributes { resource, namespace, name, ..Attributes::default() };
        let tracker = Arc::new(WatchTracker::default());
        let scopes = [("", ""), ("", ""), ("a", ""), ("a", "x"), ("a", "y"), ("b", "")];
        let watches = scopes.map(|(namespace, name)| tracker.register(&of("pods", namespace, name)));
        assert_eq!(tracker.count_interested(&of("pods", "a", "x")), 4);
        assert_eq!(tracker.count_interested(&of("pods", "a", "")), 3);
        assert_eq!(tracker.count_interested(&of("pods", "", "")), 2);
        assert_eq!(tracker.count_interested(&of("secrets", "a", "x")), 0);
        drop(watches);
        assert!(tracker.lock().is_empty());
    }
}
