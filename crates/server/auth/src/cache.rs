//! A cache with a time to live for each entry and a limit in bytes.

use std::collections::BTreeMap;
use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

/// A cache holds two generations of at most this size.
const GENERATION_BYTES: usize = 2 << 20;
/// What an entry costs besides its value.
const ENTRY_BYTES: usize = 256;

/// A SHA-256 digest. Looking one up takes no time that depends on how much of a secret was guessed.
pub type Digest = [u8; 32];

pub fn digest(bytes: &[u8]) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

/// A digest as the labels of metrics have it.
pub fn hash_label(bytes: &[u8]) -> String {
    let hex = hex::encode(digest(bytes));
    format!("sha256:{hex}")
}

/// When the young generation is full, it replaces the old one.
pub struct Cache<V>(Mutex<Generations<V>>);

struct Generations<V> {
    young: BTreeMap<Digest, (V, Instant)>,
    young_bytes: usize,
    old: BTreeMap<Digest, (V, Instant)>,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Cache(Mutex::new(Generations { young: BTreeMap::new(), young_bytes: 0, old: BTreeMap::new() }))
    }
}

impl<V: Clone> Cache<V> {
    pub fn get(&self, key: &Digest) -> Option<V> {
        let generations = self.0.lock();
        let (value, expiry) = generations.young.get(key).or_else(|| generations.old.get(key))?;
        if Instant::now() < *expiry { Some(value.clone()) } else { None }
    }

    /// Stores a value of `bytes`, unless `ttl` is zero or the value would displace much of the cache.
    pub fn insert(&self, key: Digest, value: V, bytes: usize, ttl: Duration) {
        let Some(expiry) = Instant::now().checked_add(ttl) else { return };
        if ttl.is_zero() || bytes > GENERATION_BYTES / 8 {
            return;
        }

        let mut generations = self.0.lock();
        if generations.young_bytes + bytes + ENTRY_BYTES > GENERATION_BYTES {
            generations.old = std::mem::take(&mut generations.young);
            generations.young_bytes = 0;
        }

        generations.young_bytes += bytes + ENTRY_BYTES;
        generations.young.insert(key, (value, expiry));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_are_bounded() {
        let cache = Cache::default();
        let minute = Duration::from_secs(60);
        let key = |number: u32| digest(&number.to_be_bytes());
        for number in 0..1000 {
            cache.insert(key(number), number, 10_000, minute);
        }
        let kept = (0..1000).filter(|number| cache.get(&key(*number)).is_some()).count();
        assert!((200..420).contains(&kept), "{kept}");
        cache.insert(key(2000), 1, 0, Duration::ZERO);
        assert_eq!((cache.get(&key(999)), cache.get(&key(2000))), (Some(999), None));
        tokio::time::advance(minute).await;
        assert_eq!(cache.get(&key(999)), None);
    }
}
