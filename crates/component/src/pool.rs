//! Shares decoded objects between the informers of one process. The scheduler and the controllers watch the same pods
//! with separate identities and receive identical JSON, which is decoded and stored once.
//!
//! Entries are keyed by the SHA-256 digest of the text, so different texts are never confused, whoever wrote them.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use ring::digest::{SHA256, digest};

/// The decoder, and the digest of the text.
type Key = (TypeId, [u8; 32]);

/// Dead entries are not swept while the pool is smaller than this.
const MIN_SWEEP_SIZE: usize = 64;

static POOL: Mutex<Pool> = Mutex::new(Pool { known: BTreeMap::new(), sweep_at: MIN_SWEEP_SIZE });

struct Pool {
    known: BTreeMap<Key, Weak<dyn Any + Send + Sync>>,
    /// The size at which dead entries are swept.
    sweep_at: usize,
}

impl Pool {
    fn get<K: Send + Sync + 'static>(&self, key: &Key) -> Option<Arc<K>> {
        self.known.get(key)?.upgrade()?.downcast().ok()
    }

    fn insert<K: Send + Sync + 'static>(&mut self, key: Key, object: K) -> Arc<K> {
        // Another informer may have inserted it meanwhile.
        if let Some(object) = self.get(&key) {
            return object;
        }
        let object = Arc::new(object);
        let weak: Weak<K> = Arc::downgrade(&object);
        self.known.insert(key, weak);
        // A dead entry keeps its object's own allocation alive, so at most a sixteenth too many are kept.
        if self.known.len() > self.sweep_at {
            self.known.retain(|_, object| object.strong_count() > 0);
            self.sweep_at = MIN_SWEEP_SIZE + self.known.len() / 16 * 17;
        }
        object
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decodes a text, or returns the result of an earlier call that is still in use.
pub(crate) fn shared<K: Send + Sync + 'static, E, D: FnOnce(&str) -> Result<K, E> + 'static>(
    text: &str,
    decode: D,
) -> Result<Arc<K>, E> {
    let mut key = (TypeId::of::<D>(), [0; 32]);
    key.1.copy_from_slice(digest(&SHA256, text.as_bytes()).as_ref());
    if let Some(object) = pool().get(&key) {
        return Ok(object);
    }
    let object = decode(text)?;
    Ok(pool().insert(key, object))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(text: &str) -> Arc<String> {
        shared(text, |text| Ok::<_, ()>(text.to_owned())).expect("a word")
    }

    #[test]
    fn the_same_text_is_the_same_object() {
        let (first, second, other) = (word("a"), word("a"), word("b"));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(*other, "b");
        assert_eq!(*shared("a", |text| Ok::<_, ()>(text.repeat(2))).expect("a word"), "aa", "in another way");
        assert_eq!(shared("bad", |_| Err::<u8, _>("no")), Err("no"));
    }

    #[test]
    fn dead_entries_are_swept() {
        for number in 0..10 * MIN_SWEEP_SIZE {
            assert_eq!(*word(&format!("only {number}")), format!("only {number}"));
        }
        assert!(pool().known.len() <= 4 * MIN_SWEEP_SIZE);
    }
}
