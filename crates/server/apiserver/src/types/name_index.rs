//! Fast lookups of the names that every request has.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use small_code::StableSort;

/// Compares names of which many are empty, such as the core group's.
///
/// `==` passes the dangling pointer of an empty string to `memcmp`, whose AVX-512 version is then slow.
#[inline]
pub fn is_same(one: &str, other: &str) -> bool {
    if one.is_empty() { other.is_empty() } else { one == other }
}

/// Looks up a name that is often empty, without comparing that: see [`is_same`].
#[inline]
pub fn get<'a, K: Borrow<str> + Ord, V>(map: &'a BTreeMap<K, V>, name: &str) -> Option<&'a V> {
    if !name.is_empty() {
        return map.get(name);
    }
    map.first_key_value().filter(|(first, _)| K::borrow(first).is_empty()).map(|(_, value)| value)
}

/// Values by name. A name may have several. A search compares integers, and usually only one string.
#[derive(Debug)]
pub struct NameIndex<T> {
    /// Sorted, and parallel to `entries`.
    fingerprints: Vec<u32>,
    entries: Vec<(Box<str>, T)>,
}

/// Tells most names apart without reading all of them.
fn fingerprint(name: &str) -> u32 {
    let byte = |at: usize| name.as_bytes().get(at).copied().unwrap_or(0);
    u32::from_be_bytes([name.len() as u8, byte(0), byte(name.len() / 2), byte(name.len().saturating_sub(2))])
}

impl<T> NameIndex<T> {
    /// The values of a name, in the order in which they were added.
    pub fn get<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a T> + use<'a, 'n, T> {
        let wanted = fingerprint(name);
        let first = self.fingerprints.partition_point(|known| *known < wanted);
        let candidates = self.fingerprints[first..].iter().take_while(move |known| **known == wanted);
        let entries = candidates.zip(&self.entries[first..]).map(|(_, entry)| entry);
        entries.filter(move |(known, _)| **known == *name).map(|(_, value)| value)
    }
}

impl<T> Default for NameIndex<T> {
    fn default() -> Self {
        NameIndex { fingerprints: Vec::new(), entries: Vec::new() }
    }
}

impl<T> FromIterator<(Box<str>, T)> for NameIndex<T> {
    fn from_iter<I: IntoIterator<Item = (Box<str>, T)>>(entries: I) -> Self {
        let mut entries = Vec::from_iter(entries);
        entries.stable_sort_by_key(|(name, _)| fingerprint(name));
        NameIndex { fingerprints: entries.iter().map(|(name, _)| fingerprint(name)).collect(), entries }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_empty_name_is_one_like_others() {
        let mut map = BTreeMap::from([("apps", 1), ("batch", 2)]);
        assert_eq!([get(&map, ""), get(&map, "batch"), get(&map, "b")], [None, Some(&2), None]);
        map.insert("", 0);
        assert_eq!(get(&map, ""), Some(&0));
        assert!(is_same("", "") && is_same("a", "a") && !is_same("", "a") && !is_same("a", ""));
    }

    #[test]
    fn names_with_one_fingerprint_stay_apart() {
        assert_eq!(fingerprint("abcde"), fingerprint("axcde"));
        let names = ["abcde", "", "axcde", "pods", "abcde"];
        let index: NameIndex<usize> = names.into_iter().map(Box::from).zip(0..).collect();
        for (name, expected) in
            [("abcde", &[0, 4][..]), ("axcde", &[2]), ("", &[1]), ("aycde", &[]), ("podtemplates", &[])]
        {
            assert_eq!(index.get(name).copied().collect::<Vec<_>>(), expected, "{name}");
        }
    }
}
