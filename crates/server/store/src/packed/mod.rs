//! Values as they are kept in memory: whole, or as a delta against a similar value, such as another replica of a pod.
//!
//! The WAL, snapshots and etcd hold whole values. The store's index and the API server's cache share one [`Packed`].

mod delta;
mod ledger;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes};
use small_code::StableSort;

use self::delta::Pieces;
pub(crate) use self::ledger::{BaseId, BaseLedger};
use crate::cipher::PROVIDER_PREFIX;
use crate::unreadable;

/// Shorter values are kept whole.
const MIN_BYTES: usize = 128;
/// How large a delta may be: a fraction of its value, up to so many bytes. UIDs and timestamps differ between all objects,
/// so small values are allowed a larger fraction. A value without such a delta becomes a base for others.
const DELTA_LIMITS: [(usize, usize); 3] = [(2, 320), (3, 1024), (5, usize::MAX)];
/// The bases that are tried for one value.
const MAX_ATTEMPTS: usize = 3;
/// The recently used bases that are remembered for each resource.
const RECENT_BASES: usize = 6;
/// Beyond so many resources the recent bases are forgotten, so that deleted resources leave none behind.
const MAX_RESOURCES: usize = 128;
const FAMILY_SLOTS: usize = 4096;
/// A value of this size that finds no base by its key is also tried against those with the same fingerprints.
const MIN_FINGERPRINT_BYTES: usize = 2048;
/// The size of a delta must say nothing about another Secret.
const SECRETS: &str = "/registry/secrets/";

#[derive(Debug)]
enum Form {
    Whole(Bytes),
    /// The base is whole.
    Delta {
        base: Packed,
        delta: Box<[u8]>,
    },
}

/// An immutable value in memory. Clones share it.
#[derive(Clone, Debug)]
pub struct Packed(Arc<Form>);

impl From<Bytes> for Packed {
    fn from(value: Bytes) -> Packed {
        Packed(Arc::new(Form::Whole(value)))
    }
}

impl Packed {
    /// The length of the value.
    #[inline]
    pub fn size(&self) -> usize {
        match &*self.0 {
            Form::Whole(value) => value.len(),
            Form::Delta { delta, .. } => delta::expanded_len(delta),
        }
    }

    /// About how much memory it keeps alive. A delta counts an eighth of its value for its share of the base.
    pub fn footprint(&self) -> usize {
        match &*self.0 {
            Form::Whole(value) => value.len(),
            Form::Delta { delta, .. } => delta.len() + delta::expanded_len(delta) / 8,
        }
    }

    /// The value, unless it is a delta. Ciphertext and [`unreadable`] markers never are.
    #[inline]
    pub fn as_whole(&self) -> Option<&Bytes> {
        match &*self.0 {
            Form::Whole(value) => Some(value),
            Form::Delta { .. } => None,
        }
    }

    /// The value. A delta is expanded into a new buffer.
    pub fn bytes(&self) -> Bytes {
        if let Some(value) = self.as_whole() {
            return value.clone();
        }

        let mut value = Vec::with_capacity(self.size());
        self.append_to(&mut value, 0);
        value.into()
    }

    /// Appends the value without its first `skip` bytes.
    pub fn append_to(&self, out: &mut impl BufMut, skip: usize) {
        self.append_except(out, std::slice::from_ref(&(0..skip)));
    }

    /// Appends the value without these ranges of it, which are in order and do not overlap.
    pub fn append_except(&self, out: &mut impl BufMut, gaps: &[Range<usize>]) {
        let mut gaps = gaps.iter().cloned();
        let mut next_gap = || gaps.next().unwrap_or(usize::MAX..usize::MAX);
        let mut gap = next_gap();
        let mut offset = 0;

        for mut piece in self.pieces() {
            while !piece.is_empty() && offset + piece.len() > gap.start {
                if gap.start > offset {
                    out.put_slice(&piece[..gap.start - offset]);
                }
                let passed = (gap.end - offset).min(piece.len());
                piece = &piece[passed..];
                offset += passed;
                if offset == gap.end {
                    gap = next_gap();
                }
            }

            if !piece.is_empty() {
                out.put_slice(piece);
                offset += piece.len();
            }
        }
    }

    /// Whether the value begins with these bytes.
    pub fn starts_with(&self, mut prefix: &[u8]) -> bool {
        for piece in self.pieces().filter(|piece| !piece.is_empty()) {
            if piece.len() >= prefix.len() {
                return piece.starts_with(prefix);
            }
            let Some(rest) = prefix.strip_prefix(piece) else { return false };
            prefix = rest;
        }
        prefix.is_empty()
    }

    /// Whether this is the value.
    pub fn equals(&self, value: &[u8]) -> bool {
        self.size() == value.len() && self.starts_with(value)
    }

    /// Whether the two are clones of one value.
    fn is_same(&self, other: &Packed) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    #[inline]
    fn pieces(&self) -> Pieces<'_> {
        match &*self.0 {
            Form::Whole(value) => Pieces::of_whole(value),
            Form::Delta { base, delta } => Pieces::of_delta(base.base_bytes(), delta),
        }
    }

    /// The whole value that this is, or is a delta against.
    fn base(&self) -> &Packed {
        match &*self.0 {
            Form::Whole(_) => self,
            Form::Delta { base, .. } => base,
        }
    }

    #[inline]
    fn base_bytes(&self) -> &[u8] {
        self.as_whole().expect("a base is whole")
    }
}

/// Packs values, and remembers which bases have suited similar keys.
#[derive(Debug, Default)]
pub struct Packer {
    /// By the first two segments of a key; the most recently used first.
    recent: BTreeMap<Box<str>, VecDeque<Packed>>,
    /// By [`family_slot`].
    families: Vec<Weak<Form>>,
    /// By [`fingerprint_slots`]. A snapshot is read in the order of its keys, which may separate the values that were written
    /// together. They must share their memory again, or the store would not fit its quota.
    by_content: Vec<Weak<Form>>,
}

impl Packer {
    /// Packs the value of a key. `previous` is the value that it replaces.
    pub fn pack(&mut self, key: &str, value: Bytes, previous: Option<&Packed>) -> Packed {
        if !(MIN_BYTES..=delta::MAX_BYTES).contains(&value.len())
            || value.starts_with(PROVIDER_PREFIX)
            || unreadable::reason(&value).is_some()
        {
            return value.into();
        }

        let previous = previous.map(Packed::base);
        if key.starts_with(SECRETS) {
            return pack_against(value, previous.into_iter());
        }

        let resource = key.match_indices('/').nth(2).map_or("", |(end, _)| &key[..end]);
        if !self.recent.contains_key(resource) {
            if self.recent.len() == MAX_RESOURCES {
                self.recent.clear();
            }
            self.recent.insert(resource.into(), VecDeque::new());
            self.families.resize_with(FAMILY_SLOTS, Weak::new);
        }
        let recent = self.recent.get_mut(resource).expect("it was just added");

        let slot = family_slot(key, value.len());
        let family_base = self.families[slot].upgrade().map(Packed);
        let value_len = value.len();
        // Objects in the same state have almost the same size. The sort runs only if the family's base does not fit.
        let others = std::iter::once_with(|| {
            let mut others: Vec<&Packed> = previous.into_iter().chain(recent.iter()).collect();
            others.stable_sort_by_key(|base| base.size().abs_diff(value_len));
            others
        });
        let mut packed = pack_against(value, family_base.iter().chain(others.flatten()));

        if value_len >= MIN_FINGERPRINT_BYTES
            && let Some(value) = packed.as_whole().cloned()
        {
            packed = pack_by_content(value, &mut self.by_content);
        }

        let base = packed.base();
        self.families[slot] = Arc::downgrade(&base.0);
        if !recent.front().is_some_and(|newest| newest.is_same(base)) {
            recent.retain(|known| !known.is_same(base));
            recent.truncate(RECENT_BASES - 1);
            recent.push_front(base.clone());
        }
        packed
    }
}

/// A hash of the approximate size and of the key up to its last `-`, which generated names have in common.
fn family_slot(key: &str, value_len: usize) -> usize {
    let family = key.rsplit_once('-').map_or(key, |(family, _)| family);
    (crc32fast::hash(family.as_bytes()) as usize).wrapping_add(value_len / 512) % FAMILY_SLOTS
}

fn pack_by_content(value: Bytes, bases: &mut Vec<Weak<Form>>) -> Packed {
    bases.resize_with(FAMILY_SLOTS, Weak::new);
    let slots = fingerprint_slots(&value);
    let similar = slots.map(|slot| bases[slot].upgrade().map(Packed));
    let packed = pack_against(value, similar.iter().flatten());

    for slot in slots {
        bases[slot] = Arc::downgrade(&packed.base().0);
    }
    packed
}

/// Derived from the smallest and the largest hash of any eight bytes, which similar values most likely have in common.
fn fingerprint_slots(value: &[u8]) -> [usize; 2] {
    let mut window = 0_u64;
    let mut smallest = u64::MAX;
    let mut largest = 0;
    for byte in value {
        window = (window << 8) | u64::from(*byte);
        let hash = (window ^ 0x5bd1_e995_c6a4_a793).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        smallest = smallest.min(hash);
        largest = largest.max(hash);
    }
    [smallest, largest].map(|hash| crc32fast::hash(&hash.to_le_bytes()) as usize % FAMILY_SLOTS)
}

/// The largest delta that is worth keeping in place of a value.
fn delta_limit(value: &[u8]) -> usize {
    let limits = DELTA_LIMITS.iter().map(|(divisor, max_bytes)| (value.len() / divisor).min(*max_bytes));
    limits.max().unwrap_or(0)
}

/// Whether `value` would be kept as a delta against `base`.
pub(crate) fn is_similar(base: &[u8], value: &[u8]) -> bool {
    delta::encode(base, value, delta_limit(value)).is_some()
}

/// A delta against the first base that gives a small one, or else the whole value.
fn pack_against<'a>(value: Bytes, bases: impl Iterator<Item = &'a Packed>) -> Packed {
    let limit = delta_limit(&value);
    let mut tried: Vec<&Packed> = Vec::new();

    // A delta keeps its base alive, so that must not be much larger.
    for base in bases.filter(|base| (value.len() - limit..=2 * value.len()).contains(&base.size())) {
        if tried.len() == MAX_ATTEMPTS {
            break;
        }
        if tried.iter().any(|known| known.is_same(base)) {
            continue;
        }

        if let Some(delta) = delta::encode(base.base_bytes(), &value, limit) {
            return Packed(Arc::new(Form::Delta { base: base.clone(), delta }));
        }
        tried.push(base);
    }
    value.into()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// About 3 kB that only the replicas of one application have in common.
    pub(crate) fn replica(app: u32, replica: u32) -> Bytes {
        let noise = |seed: u32| format!("{:08x}", crc32fast::hash(&seed.to_le_bytes()));
        let spec: String = (0..400).map(|at| noise(app * 1000 + at)).collect();
        format!(r#"{{"metadata":{{"uid":"{}"}},"spec":"{spec}","ip":"{replica}"}}"#, noise(replica)).into()
    }

    #[test]
    fn replicas_share_a_base_however_their_writes_interleave() {
        let mut packer = Packer::default();
        let mut all = Vec::new();
        for (number, app) in (0..5).flat_map(|number| (0..20).map(move |app| (number, app))) {
            let value = replica(app, number);
            let packed = packer.pack(&format!("/registry/pods/a/app-{app}-{number}"), value.clone(), None);
            assert!(packed.bytes() == value && packed.size() == value.len() && packed.equals(&value));
            all.push(packed);
        }
        assert_eq!(all.iter().filter(|packed| packed.as_whole().is_some()).count(), 20);
        assert!(all[20..].iter().all(|packed| packed.footprint() < packed.size() / 7));
    }

    #[test]
    fn parts_of_a_delta_are_read_without_expanding_it() {
        let mut packer = Packer::default();
        let value = replica(1, 2);
        let base = packer.pack("/registry/pods/a/b", replica(1, 1), None);
        let packed = packer.pack("/registry/pods/a/b", value.clone(), Some(&base));
        assert!(packed.as_whole().is_none());
        for length in [0, 13, 25, 500, value.len()] {
            let mut rest = Vec::new();
            packed.append_to(&mut rest, length);
            assert!(rest == value[length..] && packed.starts_with(&value[..length]));
        }
        for at in 0..40 {
            let mut rest = Vec::new();
            packed.append_except(&mut rest, &[0..at, at + 3..at + 9, at + 9..value.len() - at]);
            assert!(rest == [&value[at..at + 3], &value[value.len() - at..]].concat(), "{at}");
        }
        assert!(!packed.equals(&replica(1, 1)) && !packed.equals(&value[..100]));
        assert!(!packed.starts_with(&[&value[..], b"}"].concat()));
    }

    #[test]
    fn secrets_ciphertext_and_markers_share_nothing_with_other_keys() {
        let mut packer = Packer::default();
        let ciphertext = Bytes::from([PROVIDER_PREFIX, &replica(1, 1)[..]].concat());
        let marker = unreadable::marker(&"why ".repeat(100));
        for (prefix, value) in [(SECRETS, replica(1, 1)), ("/a/b/", ciphertext), ("/a/b/", marker)] {
            let both =
                ["n/x-1", "n/x-2"].map(|name| packer.pack(&format!("{prefix}{name}"), value.clone(), None));
            assert!(both.iter().all(|packed| packed.as_whole() == Some(&value)));
        }
    }
}
