//! Injectable randomness: the operating system's, or a reproducible seeded stream.
//!
//! The seeded stream is for the simulation and tests and is unfit for secrets; a real server's keys and tokens come
//! from `from_os`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};

/// The alphabet of `generateName` suffixes. It has no vowels, so that suffixes spell no words.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// A source of random bytes. Clones share one stream.
#[derive(Clone)]
pub struct Entropy(Arc<Source>);

enum Source {
    Os(SystemRandom, Mutex<RandomBuffer>),
    Seeded(Mutex<SplitMix>),
}

/// Buffered random bytes: a system call would dominate the cost of generating a name.
#[derive(Default)]
struct RandomBuffer(Vec<u8>);

impl RandomBuffer {
    /// Moves unused bytes into `buffer`, refilling first if there are too few.
    fn take(&mut self, buffer: &mut [u8], random: &SystemRandom) {
        if self.0.len() < buffer.len() {
            self.0.resize(1024, 0);
            fill_from_os(random, &mut self.0);
        }

        let rest = self.0.len() - buffer.len();
        buffer.copy_from_slice(&self.0[rest..]);
        self.0[rest..].fill(0);
        self.0.truncate(rest);
    }
}

fn fill_from_os(random: &SystemRandom, buffer: &mut [u8]) {
    random.fill(buffer).expect("a Linux that booted always answers getrandom");
}

/// The SplitMix64 generator.
struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

impl fmt::Debug for Entropy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match &*self.0 {
            Source::Os(..) => "Entropy(os)",
            Source::Seeded(_) => "Entropy(seeded)",
        })
    }
}

impl Entropy {
    /// The operating system's generator.
    pub fn from_os() -> Entropy {
        Entropy(Arc::new(Source::Os(SystemRandom::new(), Mutex::default())))
    }

    /// A stream that is the same for the same seed.
    pub fn seeded(seed: u64) -> Entropy {
        Entropy(Arc::new(Source::Seeded(Mutex::new(SplitMix(seed)))))
    }

    /// Fills `buffer` with random bytes.
    pub fn fill(&self, buffer: &mut [u8]) {
        match &*self.0 {
            Source::Os(random, drawn) if buffer.len() <= 64 => {
                drawn.lock().take(buffer, random);
            }
            Source::Os(random, _) => fill_from_os(random, buffer),
            Source::Seeded(state) => {
                let mut state = state.lock();
                for chunk in buffer.chunks_mut(8) {
                    let bytes = state.next().to_le_bytes();
                    chunk.copy_from_slice(&bytes[..chunk.len()]);
                }
            }
        }
    }

    /// A random number.
    pub fn u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// A number in `0..bound`, each equally likely; 0 when the bound is 0.
    pub fn below(&self, bound: u64) -> u64 {
        if bound == 0 {
            return 0;
        }

        // Rejection sampling: numbers above the last multiple of `bound` would favour small results.
        let unbiased_limit = u64::MAX - u64::MAX % bound;
        loop {
            let drawn = self.u64();
            if drawn < unbiased_limit {
                return drawn % bound;
            }
        }
    }

    /// A number in `0.0..1.0`.
    pub fn unit_f64(&self) -> f64 {
        (self.u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// A duration between half of `delay` and all of it, so that clients that failed together do not retry together.
    pub fn jitter(&self, delay: Duration) -> Duration {
        delay.mul_f64(0.5 + 0.5 * self.unit_f64())
    }

    /// A `generateName` suffix of `len` characters.
    pub fn suffix(&self, len: usize) -> String {
        let mut drawn = vec![0; 8 * len];
        self.fill(&mut drawn);

        let letters = drawn.as_chunks::<8>().0.iter().map(|bytes| {
            let number = u64::from_le_bytes(*bytes);
            // The modulo bias is negligible.
            char::from(SUFFIX_ALPHABET[(number % SUFFIX_ALPHABET.len() as u64) as usize])
        });
        letters.collect()
    }

    /// A version 4 UUID.
    pub fn uuid(&self) -> String {
        let mut bytes = [0u8; 16];
        self.fill(&mut bytes);
        // The version and variant bits of RFC 4122.
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;

        let mut text = String::with_capacity(36);
        for (index, byte) in bytes.iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                text.push('-');
            }
            for digit in [byte >> 4, byte & 0x0f] {
                text.push(char::from_digit(u32::from(digit), 16).expect("a nibble is a hexadecimal digit"));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_replays_and_clones_share() {
        let one = Entropy::seeded(7);
        let two = Entropy::seeded(7);
        let first = one.uuid();
        assert_eq!(first, two.uuid());
        assert_ne!(first, one.clone().uuid());
        assert_ne!(Entropy::seeded(8).uuid(), first);
    }

    #[test]
    fn jitter_varies_within_the_upper_half_of_a_delay() {
        let delay = Duration::from_secs(15);
        let entropy = Entropy::seeded(1);
        let delays: std::collections::BTreeSet<Duration> = (0..20).map(|_| entropy.jitter(delay)).collect();

        assert!(delays.len() > 15, "{delays:?}");
        assert!(delays.iter().all(|jittered| (delay / 2..=delay).contains(jittered)), "{delays:?}");
    }

    #[test]
    fn shapes() {
        for entropy in [Entropy::from_os(), Entropy::seeded(1)] {
            let uuid = entropy.uuid();
            assert_eq!((uuid.len(), &uuid[14..15]), (36, "4"));
            assert!(matches!(&uuid[19..20], "8" | "9" | "a" | "b"), "{uuid}");
            let suffix = entropy.suffix(200);
            assert!(suffix.bytes().all(|byte| SUFFIX_ALPHABET.contains(&byte)));
            assert_eq!(suffix.len(), 200);
            assert!((0..100).all(|_| entropy.below(3) < 3));
            assert_eq!(entropy.below(0), 0);
            assert!((0..100).all(|_| (0.0..1.0).contains(&entropy.unit_f64())));
            let many: std::collections::BTreeSet<String> = (0..1000).map(|_| entropy.uuid()).collect();
            assert_eq!(many.len(), 1000, "nothing is handed out twice");
        }
    }
}
