//! Objects that several informers of one process hold. The scheduler and the controllers follow the same pods, each under its
//! own name, and are told of the same revisions in the same words: what the same text says is decoded and kept once.
//!
//! Deliberately absent: any knowledge of objects. Texts are told apart by their digests, so two that are not equal are never
//! taken for each other, whoever wrote them.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use ring::digest::{SHA256, digest};

/// A way to decode, and the digest of a text.
type Key = (TypeId, [u8; 32]);

/// Entries whose objects are gone are looked for when there are more entries than this.
const FEW: usize = 64;

static POOL: Mutex<Pool> = Mutex::new(Pool { known: BTreeMap::new(), crowded: FEW });

struct Pool {
    known: BTreeMap<Key, Weak<dyn Any + Send + Sync>>,
    /// So many entries are worth a look at which are gone.
    crowded: usize,
}

impl Pool {
    fn get<K: Send + Sync + 'static>(&self, key: &Key) -> Option<Arc<K>> {
        self.known.get(key)?.upgrade()?.downcast().ok()
    }

    fn insert<K: Send + Sync + 'static>(&mut self, key: Key, object: K) -> Arc<K> {
        // Somebody may have been faster.
        if let Some(object) = self.get(&key) {
            return object;
        }
        let object = Arc::new(object);
        let weak: Weak<K> = Arc::downgrade(&object);
        self.known.insert(key, weak);
        // An entry keeps the room of its object, though not what that held: a sixteenth too many are kept at most.
        if self.known.len() > self.crowded {
            self.known.retain(|_, object| object.strong_count() > 0);
            self.crowded = FEW + self.known.len() / 16 * 17;
        }
        object
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What `decode` makes of a text, or what it made of it for somebody who still holds that.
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
    fn what_nobody_holds_is_forgotten() {
        for number in 0..10 * FEW {
            assert_eq!(*word(&format!("only {number}")), format!("only {number}"));
        }
        assert!(pool().known.len() <= 4 * FEW);
    }
}
