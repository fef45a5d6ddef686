//! The versions of one key. Old values are numerous, rarely read and similar to the next one, so each is LZ4-compressed
//! with its successor as the dictionary.
//!
//! This applies only in memory: the WAL and snapshots hold whole values.

use std::collections::VecDeque;

use bytes::Bytes;
use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};

use crate::revision::Revision;

/// The most consecutive deltas. Reading the oldest decodes all of them.
const MAX_DELTA_CHAIN: usize = 7;
/// LZ4's window. A longer value would find no matches in its successor.
const LZ4_WINDOW: usize = 64 << 10;

#[derive(Debug)]
enum StoredValue {
    Nothing,
    Whole(Bytes),
    /// A delta against the next version, which has a value.
    Delta(Box<[u8]>),
}

/// The versions of one key, oldest first. Most keys have one. The last is never a delta.
#[derive(Debug, Default)]
pub(crate) struct Versions(VecDeque<(Revision, StoredValue)>);

impl Versions {
    /// Adds a version; `None` is a deletion.
    pub(crate) fn push(&mut self, revision: Revision, value: Option<Bytes>) {
        let earlier = self.0.iter().rev().skip(1);
        let chain = earlier.take_while(|(_, held)| matches!(held, StoredValue::Delta(_))).count();
        if let (Some((_, last)), Some(next)) = (self.0.back_mut(), &value)
            && let StoredValue::Whole(whole) = last
            && chain < MAX_DELTA_CHAIN
            && whole.len() < LZ4_WINDOW
        {
            *last = StoredValue::Delta(compress_prepend_size_with_dict(whole, next).as_slice().into());
        }
        if self.0.is_empty() {
            self.0.reserve_exact(1);
        }
        self.0.push_back((revision, value.map_or(StoredValue::Nothing, StoredValue::Whole)));
    }

    /// The length of the newest value, unless the key is deleted.
    pub(crate) fn current_len(&self) -> Option<usize> {
        match self.0.back() {
            Some((_, StoredValue::Whole(value))) => Some(value.len()),
            _ => None,
        }
    }

    fn position(&self, at: Revision) -> Option<usize> {
        self.0.partition_point(|(revision, _)| *revision <= at).checked_sub(1)
    }

    pub(crate) fn exists(&self, at: Revision) -> bool {
        self.position(at).is_some_and(|position| !matches!(self.0[position].1, StoredValue::Nothing))
    }

    /// The value at a revision, and the revision that wrote it.
    pub(crate) fn at(&self, at: Revision) -> Option<(Bytes, Revision)> {
        let position = self.position(at)?;
        Some((self.value(position)?, self.0[position].0))
    }

    fn value(&self, position: usize) -> Option<Bytes> {
        match &self.0[position].1 {
            StoredValue::Nothing => None,
            StoredValue::Whole(value) => Some(value.clone()),
            StoredValue::Delta(difference) => {
                let next = self.value(position + 1).expect("a delta is followed by a value");
                let value = decompress_size_prepended_with_dict(difference, &next);
                Some(value.expect("it was compressed with this dictionary").into())
            }
        }
    }

    /// Drops the versions that are not visible at this revision or later.
    pub(crate) fn forget_before(&mut self, at: Revision) {
        let Some(position) = self.position(at) else { return };
        self.0.drain(..position + usize::from(!self.exists(at)));
        if self.0.len() == 1 {
            self.0.shrink_to_fit();
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn small_changes_take_little_memory() {
        let text: String = (0..300_u32).map(|number| number.wrapping_mul(0x9e37_79b9).to_string()).collect();
        let mut versions = Versions::default();
        for revision in 1..=80 {
            versions.push(revision, Some(format!("{}{revision}{}", &text[..900], &text[900..]).into()));
        }
        let sizes = versions.0.iter().map(|(_, held)| match held {
            StoredValue::Nothing => 0,
            StoredValue::Whole(value) => value.len(),
            StoredValue::Delta(difference) => difference.len(),
        });
        assert_eq!(sizes.filter(|size| *size > text.len() / 10).count(), 80 / (MAX_DELTA_CHAIN + 1));
    }

    proptest! {
        #[test]
        fn every_value_is_read_as_it_was_written(
            values in prop::collection::vec(
                prop::option::weighted(0.9, (prop::collection::vec(0..3_u8, 0..40), prop::sample::select(vec![1, 1, 30, 3000]))),
                1..30,
            ),
            forgotten in 0..30_u64,
        ) {
            let values = values.iter().map(|value| value.as_ref().map(|(bytes, times)| Bytes::from(bytes.repeat(*times))));
            let written: Vec<(Revision, Option<Bytes>)> = (1..).zip(values).collect();
            let mut versions = Versions::default();
            written.iter().for_each(|(revision, value)| versions.push(*revision, value.clone()));
            versions.forget_before(forgotten);
            for (revision, value) in written.into_iter().filter(|(revision, _)| *revision >= forgotten) {
                prop_assert_eq!(versions.exists(revision), value.is_some());
                prop_assert_eq!(versions.at(revision), value.map(|value| (value, revision)));
            }
        }
    }
}
