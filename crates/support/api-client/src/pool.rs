//! Shares objects between the informers of one process. The scheduler and the controllers watch the same pods with
//! separate identities and receive identical JSON, which is decoded, packed and stored once.
//!
//! Entries are keyed by the SHA-256 digest of the text, so different texts are never confused, whoever wrote them.
//! Runtimes share nothing: each has its own time, and a simulation must not depend on an earlier one.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Weak};

use offload::{Mutex, MutexGuard};
use ring::digest::{Context, SHA256};
use tokio::runtime::Handle;

use crate::packing::Stored;
use crate::untyped::Untyped;

/// The type of the objects, and whether their informers pack them.
pub(crate) type Representation = (TypeId, bool);
/// The digest of the text comes first, which decides nearly every comparison.
type Key = ([u8; 32], Representation);

/// Dead entries are not swept while the pool is smaller than this.
const MIN_SWEEP_SIZE: usize = 64;

static POOL: Mutex<Pool> = Mutex::new(Pool { known: BTreeMap::new(), sweep_at: MIN_SWEEP_SIZE });

struct Pool {
    known: BTreeMap<Key, Weak<Stored>>,
    /// The size at which dead entries are swept.
    sweep_at: usize,
}

impl Pool {
    fn get(&self, key: &Key) -> Option<Arc<Stored>> {
        self.known.get(key)?.upgrade()
    }

    fn insert(&mut self, key: Key, object: Arc<dyn Untyped>) -> Arc<Stored> {
        // Another informer may have inserted it meanwhile.
        if let Some(stored) = self.get(&key) {
            return stored;
        }
        let stored = Arc::new(Stored::new(object));
        self.known.insert(key, Arc::downgrade(&stored));
        if self.known.len() > self.sweep_at {
            self.known.retain(|_, stored| stored.strong_count() > 0);
            self.sweep_at = MIN_SWEEP_SIZE + self.known.len() / 4 * 5;
        }
        stored
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    POOL.lock()
}

/// Decodes a text, or returns the result of an earlier call that is still in use.
pub(crate) fn get_or_decode(
    text: &str,
    representation: Representation,
    decode: fn(&str) -> serde_json::Result<Arc<dyn Untyped>>,
) -> serde_json::Result<Arc<Stored>> {
    let mut key = ([0; 32], representation);
    let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
    let mut digest = Context::new(&SHA256);
    digest.update(&BuildHasherDefault::<DefaultHasher>::new().hash_one(runtime).to_le_bytes());
    digest.update(text.as_bytes());
    key.0.copy_from_slice(digest.finish().as_ref());
    if let Some(stored) = pool().get(&key) {
        return Ok(stored);
    }
    let object = decode(text)?;
    Ok(pool().insert(key, object))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;
    use crate::api::Decode;

    fn named(name: &str, packed: bool) -> serde_json::Result<Arc<Stored>> {
        let text = format!(r#"{{"metadata":{{"name":"{name}"}}}}"#);
        get_or_decode(&text, (TypeId::of::<ConfigMap>(), packed), |text| {
            Ok(Arc::new(ConfigMap::decode(text)?))
        })
    }

    #[test]
    fn the_same_text_is_the_same_object() {
        let [first, second, other, packed] = [("a", false), ("a", false), ("b", false), ("a", true)]
            .map(|(name, packed)| named(name, packed).expect("an object"));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(other.get().key().name, "b");
        assert!(!Arc::ptr_eq(&first, &packed), "in another representation");
        assert!(named("\"", false).is_err());
    }

    #[test]
    fn dead_entries_are_swept() {
        for number in 0..10 * MIN_SWEEP_SIZE {
            named(&format!("only-{number}"), false).expect("an object");
        }
        assert!(pool().known.len() <= 4 * MIN_SWEEP_SIZE);
    }
}
