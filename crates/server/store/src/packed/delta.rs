//! Encodes bytes as their difference from a similar base: copies of ranges of the base, and the literals between them.
//!
//! Similar objects differ in a few dozen short places, so a delta expands in about the time of a plain copy. The format
//! exists only in memory: two bytes of length, then repeatedly a literal and, unless that ends the value, a copy.

use std::cell::LazyCell;

/// The longest value and base. Lengths and offsets have 16 bits.
pub(super) const MAX_BYTES: usize = u16::MAX as usize;
/// The shortest copy.
const WORD: usize = 8;
/// Every so many positions of the base are indexed.
const STRIDE: usize = 4;
/// How far from the expected position a repeated word is looked for.
const NEARBY: usize = 12;
/// The longest difference that is first assumed to replace as many bytes as it has. A UID is 36 bytes.
const MAX_IN_PLACE: usize = 40;

/// The delta from `base` to `value`, unless it is longer than `limit`.
pub(super) fn encode(base: &[u8], value: &[u8], limit: usize) -> Option<Box<[u8]>> {
    let mut out = Vec::with_capacity(limit + 2 * WORD);
    out.extend_from_slice(&u16::try_from(value.len()).ok()?.to_le_bytes());
    if base.len() > MAX_BYTES {
        return None;
    }

    // Most replicas differ only in place, and need no index.
    let words = LazyCell::new(|| Words::of(base));
    let mut at = 0;
    let mut literal_start = 0;
    // Where the base continues if the current difference replaces as many bytes as it has.
    let mut expected = 0;
    while let Some(word) = word_at(value, at) {
        if out.len() + at - literal_start > limit {
            return None;
        }

        let from = if at == literal_start
            && let Some(skipped) = resumes_after(value, at, base, expected)
        {
            at += skipped;
            expected + skipped
        } else if let Some(position) = words.find(word, expected) {
            position
        } else {
            at += 1;
            expected += 1;
            continue;
        };

        // The match may begin before the word that was found, which shortens the literal.
        let before = value[literal_start..at].iter().rev().zip(base[..from].iter().rev());
        let back = before.take_while(|(a, b)| a == b).count();
        let length = common_prefix(&value[at..], &base[from..]);
        put_literal(&mut out, &value[literal_start..at - back]);
        put_length(&mut out, back + length);
        out.extend_from_slice(&((from - back) as u16).to_le_bytes());

        at += length;
        literal_start = at;
        expected = from + length;
    }

    put_literal(&mut out, &value[literal_start..]);
    if out.len() <= limit { Some(out.as_slice().into()) } else { None }
}

/// After how many bytes the value and the base have the same word again, if that is soon. It may overshoot a little.
fn resumes_after(value: &[u8], at: usize, base: &[u8], expected: usize) -> Option<usize> {
    for skipped in (0..=MAX_IN_PLACE).step_by(STRIDE) {
        if word_at(value, at + skipped)? == word_at(base, expected + skipped)? {
            return Some(skipped);
        }
    }
    None
}

/// The length of the value that a delta expands to.
pub(super) fn expanded_len(delta: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([delta[0], delta[1]]))
}

/// The consecutive pieces of a value. Literals may be empty.
pub(super) struct Pieces<'a> {
    base: &'a [u8],
    /// The copy that follows the last literal.
    copy: Option<&'a [u8]>,
    /// The rest of the delta, from a literal.
    rest: &'a [u8],
}

impl<'a> Pieces<'a> {
    #[inline]
    pub(super) fn of_whole(value: &'a [u8]) -> Pieces<'a> {
        Pieces { base: value, copy: Some(value), rest: &[] }
    }

    #[inline]
    pub(super) fn of_delta(base: &'a [u8], delta: &'a [u8]) -> Pieces<'a> {
        Pieces { base, copy: None, rest: &delta[2..] }
    }
}

impl<'a> Iterator for Pieces<'a> {
    type Item = &'a [u8];

    #[inline(always)]
    fn next(&mut self) -> Option<&'a [u8]> {
        if let Some(copy) = self.copy.take() {
            return Some(copy);
        }

        let (length, rest) = split_length(self.rest)?;
        let (literal, rest) = rest.split_at(length);
        self.rest = rest;

        if let Some((length, [low, high, rest @ ..])) = split_length(rest) {
            let from = usize::from(u16::from_le_bytes([*low, *high]));
            self.copy = Some(&self.base[from..from + length]);
            self.rest = rest;
        }
        Some(literal)
    }
}

/// The positions of a base's words, by their hash.
struct Words<'a> {
    base: &'a [u8],
    positions: Vec<u16>,
    shift: u32,
}

impl<'a> Words<'a> {
    fn of(base: &'a [u8]) -> Words<'a> {
        let slots = (base.len() / 2).max(64).next_power_of_two();
        let mut words = Words { base, positions: vec![0; slots], shift: 64 - slots.trailing_zeros() };

        let mut at = 0;
        while let Some(word) = word_at(base, at) {
            let slot = words.slot(word);
            words.positions[slot] = at as u16;
            at += STRIDE;
        }
        words
    }

    #[inline]
    fn slot(&self, word: u64) -> usize {
        (word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> self.shift) as usize
    }

    /// A position of the word. JSON repeats itself, and the occurrence nearest to `expected` continues longest.
    #[inline]
    fn find(&self, word: u64, expected: usize) -> Option<usize> {
        let has_word = |at: &usize| word_at(self.base, *at) == Some(word);
        if has_word(&expected) {
            return Some(expected);
        }

        let indexed = usize::from(self.positions[self.slot(word)]);
        if !has_word(&indexed) {
            return None;
        }

        let mut nearby = expected.saturating_sub(NEARBY)..expected + NEARBY;
        Some(nearby.find(has_word).unwrap_or(indexed))
    }
}

#[inline]
fn word_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk::<WORD>()?))
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let mut at = 0;
    while let (Some(ours), Some(theirs)) = (word_at(a, at), word_at(b, at)) {
        if ours != theirs {
            return at + (ours ^ theirs).trailing_zeros() as usize / 8;
        }
        at += WORD;
    }
    at + a[at..].iter().zip(&b[at..]).take_while(|(a, b)| a == b).count()
}

fn put_literal(out: &mut Vec<u8>, literal: &[u8]) {
    put_length(out, literal.len());
    out.extend_from_slice(literal);
}

/// One byte, or 255 and two more.
fn put_length(out: &mut Vec<u8>, length: usize) {
    if length < 255 {
        return out.push(length as u8);
    }
    out.push(255);
    out.extend_from_slice(&(length as u16).to_le_bytes());
}

#[inline]
fn split_length(delta: &[u8]) -> Option<(usize, &[u8])> {
    match delta {
        [] => None,
        [255, low, high, rest @ ..] => Some((usize::from(u16::from_le_bytes([*low, *high])), rest)),
        [length, rest @ ..] => Some((usize::from(*length), rest)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(base: &[u8], value: &[u8]) -> usize {
        let delta = encode(base, value, 2 * MAX_BYTES).expect("within the limit");
        let expanded = Vec::from_iter(Pieces::of_delta(base, &delta).flatten().copied());
        assert!(expanded == value && expanded_len(&delta) == value.len());
        delta.len()
    }

    #[test]
    fn the_longest_and_the_shortest_values() {
        let long: Vec<u8> = (0..u32::from(u16::MAX)).map(|at| (at.wrapping_mul(at) >> 7) as u8).collect();
        assert!(round_trip(&long, &long) < 12);
        round_trip(&long, &long[MAX_BYTES - 300..]);
        round_trip(b"", &long);
        round_trip(&long, b"");
        let too_long = [&long[..], b"x"].concat();
        assert_eq!(encode(&too_long, &long, MAX_BYTES), None);
        assert_eq!(encode(&long, &too_long, MAX_BYTES), None);
        assert_eq!(encode(b"nothing in common", &long, 1000), None);
    }

    #[test]
    fn a_longer_name_costs_a_few_bytes_in_each_place() {
        let text = |app: &str| -> String {
            (0..40).map(|at| format!(r#"{{"name":"SETTING_{at}","value":"value-{at}-{app}"}},"#)).collect()
        };
        let length = round_trip(text("app-7").as_bytes(), text("app-1234").as_bytes());
        assert!(length < 40 * 12, "{length}");
    }

    proptest! {
        #[test]
        fn any_edit_expands_to_the_value(
            base in prop::collection::vec(0..4_u8, 0..900),
            edits in prop::collection::vec((0..900_usize, 0..40_usize, prop::collection::vec(any::<u8>(), 0..300)), 0..5),
        ) {
            let mut value = base.clone();
            for (at, removed, added) in edits {
                let at = at.min(value.len());
                value.splice(at..(at + removed).min(value.len()), added);
            }
            round_trip(&base, &value);
        }
    }
}
