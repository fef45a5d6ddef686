//! Collecting into B-tree maps and sets without sorting.

/// `collect` and `from` sort the items of a `BTreeMap` or `BTreeSet` first, with a copy of the sort for each iterator type.
/// These methods insert them one by one. As with `collect`, the last value of a repeated key is kept.
///
/// The bound `FromIterator` only lets the compiler infer the type of the items, as it does for `collect`.
pub trait CollectBTree: Iterator + Sized {
    /// Collects into a `BTreeMap`, a `BTreeSet` or a JSON object.
    fn collect_btree<C: FromIterator<Self::Item> + Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }

    /// Like [`CollectBTree::collect_btree`], but stops at the first error.
    fn try_collect_btree<C: FromIterator<T> + Default + Extend<T>, T, E>(self) -> Result<C, E>
    where
        Self: Iterator<Item = Result<T, E>>,
    {
        let mut collection = C::default();
        for item in self {
            collection.extend([item?]);
        }
        Ok(collection)
    }
}

impl<I: Iterator> CollectBTree for I {}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn the_last_value_of_a_key_is_kept() {
        let map: BTreeMap<&str, i32> = [("b", 1), ("a", 2), ("b", 3)].into_iter().collect_btree();
        assert_eq!(Vec::from_iter(map), [("a", 2), ("b", 3)]);
    }

    #[test]
    fn the_first_error_is_returned() {
        let collect = |items: &[Result<i32, char>]| -> Result<BTreeSet<i32>, char> {
            items.iter().copied().try_collect_btree()
        };
        assert_eq!(collect(&[Ok(2), Ok(1)]), Ok(BTreeSet::from([1, 2])));
        assert_eq!(collect(&[Ok(2), Err('a'), Err('b')]), Err('a'));
    }
}
