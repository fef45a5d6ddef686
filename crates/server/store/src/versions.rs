//! The versions of one key.

use std::collections::VecDeque;

use crate::packed::Packed;
use crate::revision::Revision;

#[derive(Debug)]
struct Version {
    revision: Revision,
    /// `None` for a deletion.
    value: Option<Packed>,
}

/// The versions of one key, oldest first. Most keys have one.
#[derive(Debug, Default)]
pub(crate) struct Versions(VecDeque<Version>);

impl Versions {
    /// Adds a version; `None` is a deletion.
    pub(crate) fn push(&mut self, revision: Revision, value: Option<Packed>) {
        if self.0.is_empty() {
            self.0.reserve_exact(1);
        }
        self.0.push_back(Version { revision, value });
    }

    /// The newest value, unless the key is deleted.
    pub(crate) fn current(&self) -> Option<&Packed> {
        self.0.back()?.value.as_ref()
    }

    fn position(&self, at: Revision) -> Option<usize> {
        self.0.partition_point(|version| version.revision <= at).checked_sub(1)
    }

    /// The value at a revision, and the revision that wrote it.
    pub(crate) fn at(&self, at: Revision) -> Option<(&Packed, Revision)> {
        let Version { revision, value } = &self.0[self.position(at)?];
        Some((value.as_ref()?, *revision))
    }

    /// Drops the versions that are not visible at this revision or later.
    pub(crate) fn forget_before(&mut self, at: Revision) {
        let Some(position) = self.position(at) else { return };
        let is_deleted = self.0[position].value.is_none();
        self.0.drain(..position + usize::from(is_deleted));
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
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::packed::Packer;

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
            let (mut versions, mut packer) = (Versions::default(), Packer::default());
            for (revision, value) in &written {
                let packed = value.clone().map(|value| packer.pack("/k", value, versions.current()));
                versions.push(*revision, packed);
            }
            versions.forget_before(forgotten);
            for (revision, value) in written.into_iter().filter(|(revision, _)| *revision >= forgotten) {
                let read = versions.at(revision).map(|(value, revision)| (value.bytes(), revision));
                prop_assert_eq!(read, value.map(|value| (value, revision)));
            }
        }
    }
}
