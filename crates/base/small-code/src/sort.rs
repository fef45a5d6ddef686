//! A stable sort that exists once, because it sorts positions instead of elements.

use std::cmp::Ordering;

/// The slice methods `sort`, `sort_by`, `sort_by_key` and `sort_by_cached_key`, with the same results.
pub trait StableSort<T> {
    /// Sorts by a comparison. Equal elements keep their order.
    fn stable_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts by a key that is computed once for each element.
    fn stable_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    /// Sorts in ascending order.
    fn stable_sort(&mut self)
    where
        T: Ord,
    {
        self.stable_sort_by(T::cmp);
    }

    /// Sorts by a key that is computed for each comparison.
    fn stable_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.stable_sort_by(|left, right| key(left).cmp(&key(right)));
    }
}

impl<T> StableSort<T> for [T] {
    fn stable_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_positions(self.len(), &mut |left, right| compare(&self[left], &self[right]));
        rearrange(sources, &mut |left, right| self.swap(left, right));
    }

    fn stable_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        let sources = sorted_positions(keys.len(), &mut |left, right| keys[left].cmp(&keys[right]));
        rearrange(sources, &mut |left, right| self.swap(left, right));
    }
}

/// For each position of the sorted slice, the position that its element has now. Empty if nothing has to move.
#[inline(never)]
fn sorted_positions(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    // Most slices are short or already sorted, and then nothing is allocated.
    if (1..length).all(|position| compare(position - 1, position).is_le()) {
        return Vec::new();
    }
    let mut positions: Vec<usize> = (0..length).collect();
    positions.sort_by(|left, right| compare(*left, *right));
    positions
}

/// Moves the element at `sources[position]` to each position, by following the cycles of the permutation.
#[inline(never)]
fn rearrange(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        // The element from `start` travels along the cycle. A position that is done becomes its own source.
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn results_are_those_of_the_standard_stable_sort(keys in vec(0_u8..8, 0..100)) {
            let unsorted: Vec<(u8, usize)> = keys.into_iter().zip(0..).collect();
            let mut expected = unsorted.clone();
            expected.sort_by_key(|(key, _)| *key);

            let mut by_key = unsorted.clone();
            by_key.stable_sort_by_key(|(key, _)| *key);
            assert_eq!(by_key, expected);

            let mut by_cached_key = unsorted.clone();
            by_cached_key.stable_sort_by_cached_key(|(key, _)| *key);
            assert_eq!(by_cached_key, expected);

            let mut by_element = unsorted;
            by_element.stable_sort();
            assert_eq!(by_element, expected);
        }
    }
}
