//! Shares objects between the informers of one process. The scheduler and the controllers watch the same pods with
//! separate identities and receive identical JSON, which is decoded, packed and stored once.
//!
//! Entries are found by a 128-bit SipHash of the text. Its key is secret, so no user can write two texts that are confused.
//! SHA-256 would take 4% of a server's CPU time on processors without instructions for it.
//!
//! Runtimes share nothing: each has its own time, and a simulation must not depend on an earlier one.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, LazyLock, Weak};

use offload::{Mutex, MutexGuard};
use siphasher::sip128::{Hasher128, SipHasher13};
use tokio::runtime::Handle;

use crate::objects::packing::Stored;
use crate::objects::untyped::Untyped;

/// How an informer stores its objects. Only informers that agree on it share them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Representation {
    pub(crate) object_type: TypeId,
    pub(crate) is_packed: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The first field, because it decides nearly every comparison.
    digest: [u8; 16],
    representation: Representation,
}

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

/// The digest of the current runtime's ID and a text.
fn digest_in_runtime(text: &str) -> [u8; 16] {
    static KEYED_HASHER: LazyLock<SipHasher13> = LazyLock::new(|| {
        let random = RandomState::new();
        SipHasher13::new_with_keys(random.hash_one(0), random.hash_one(1))
    });

    let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
    let mut hasher = *KEYED_HASHER;
    (runtime, text).hash(&mut hasher);
    hasher.finish128().as_bytes()
}

/// Decodes a text, or returns the result of an earlier call that is still in use.
pub(crate) fn get_or_decode(
    text: &str,
    representation: Representation,
    decode: fn(&str) -> serde_json::Result<Arc<dyn Untyped>>,
) -> serde_json::Result<Arc<Stored>> {
    let key = Key { digest: digest_in_runtime(text), representation };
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
        get_or_decode(
            &text,
            Representation { object_type: TypeId::of::<ConfigMap>(), is_packed: packed },
            |text| Ok(Arc::new(ConfigMap::decode(text)?)),
        )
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
