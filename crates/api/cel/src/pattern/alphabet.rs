//! Reduces Unicode to the few characters that one pattern can tell apart.
//!
//! Go's engine reads characters, so `\p{L}` is one instruction. Ours reads bytes, and would need some 300 states for
//! each repetition. To such a pattern all letters are alike, so both it and the text get one substitute for them.
//! ASCII stays as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind};
use small_code::CollectBTree;

const FIRST_NON_ASCII: u32 = 0x80;
/// The limit on the number of sets times the number of intervals.
const MAX_WORK: usize = 1 << 18;

/// The non-ASCII code points of a class or literal, as the starts and ends of half-open ranges.
type CharacterSet = Vec<(u32, u32)>;

/// Divides the non-ASCII characters into intervals, each with a substitute.
#[derive(Debug)]
pub(super) struct Alphabet {
    starts: Vec<u32>,
    substitutes: Vec<char>,
    /// The steps that building and applying it take at most.
    pub work: usize,
}

impl Alphabet {
    /// `None` if the pattern has only ASCII, or too many sets.
    pub fn of(pattern: &Hir) -> Option<Alphabet> {
        let mut sets = Vec::new();
        collect_sets(pattern, &mut sets);
        sets.retain(|set| !set.is_empty());

        let edges = sets.iter().flatten().flat_map(|(start, end)| [*start, *end]);
        let starts: BTreeSet<u32> = edges.chain([FIRST_NON_ASCII]).collect_btree();
        let work = sets.len() * starts.len();
        if sets.is_empty() || work > MAX_WORK {
            return None;
        }
        let mut alphabet = Alphabet { starts: Vec::from_iter(starts), substitutes: Vec::new(), work };

        // Intervals that are in the same sets get the same substitute.
        let mut memberships = vec![Vec::new(); alphabet.starts.len()];
        for (number, set) in sets.iter().enumerate() {
            for interval in set.iter().flat_map(|range| alphabet.intervals(*range)) {
                memberships[interval].push(number);
            }
        }

        let mut codes = BTreeMap::new();
        for membership in memberships {
            let unused = FIRST_NON_ASCII + codes.len() as u32;
            let code = *codes.entry(membership).or_insert(unused);
            alphabet.substitutes.push(char::from_u32(code)?);
        }
        Some(alphabet)
    }

    /// The text with a substitute for each non-ASCII character.
    pub fn encode(&self, text: &str) -> String {
        let substitute = |character: char| {
            let following = self.starts.partition_point(|start| *start <= u32::from(character));
            following.checked_sub(1).map_or(character, |interval| self.substitutes[interval])
        };
        text.chars().map(substitute).collect()
    }

    /// The pattern that matches an encoded text wherever `pattern` matches the original. It has no capture groups.
    pub fn rewrite(&self, pattern: &Hir) -> Hir {
        let rewrite_all = |parts: &[Hir]| parts.iter().map(|part| self.rewrite(part)).collect();
        match pattern.kind() {
            HirKind::Literal(text) => {
                Hir::literal(self.encode(&String::from_utf8_lossy(&text.0)).into_bytes())
            }
            HirKind::Class(Class::Unicode(class)) => Hir::class(Class::Unicode(self.rewrite_class(class))),
            HirKind::Repetition(repetition) => {
                Hir::repetition(repetition.with(self.rewrite(&repetition.sub)))
            }
            HirKind::Capture(group) => self.rewrite(&group.sub),
            HirKind::Concat(parts) => Hir::concat(rewrite_all(parts)),
            HirKind::Alternation(parts) => Hir::alternation(rewrite_all(parts)),
            HirKind::Empty | HirKind::Look(_) | HirKind::Class(Class::Bytes(_)) => pattern.clone(),
        }
    }

    fn rewrite_class(&self, class: &ClassUnicode) -> ClassUnicode {
        let ascii = class.iter().filter(|range| range.start().is_ascii());
        let ascii = ascii.map(|range| ClassUnicodeRange::new(range.start(), range.end().min('\x7f')));

        let intervals = non_ascii_part(class).into_iter().flat_map(|range| self.intervals(range));
        let substitutes: BTreeSet<char> =
            intervals.map(|interval| self.substitutes[interval]).collect_btree();
        ClassUnicode::new(ascii.chain(substitutes.into_iter().map(|one| ClassUnicodeRange::new(one, one))))
    }

    /// The indices of the intervals that make up a range of one of the sets.
    fn intervals(&self, (start, end): (u32, u32)) -> Range<usize> {
        self.starts.partition_point(|edge| *edge < start)..self.starts.partition_point(|edge| *edge < end)
    }
}

fn collect_sets(pattern: &Hir, sets: &mut Vec<CharacterSet>) {
    match pattern.kind() {
        HirKind::Literal(text) => {
            let text = String::from_utf8_lossy(&text.0);
            let codes = text.chars().map(u32::from).filter(|code| *code >= FIRST_NON_ASCII);
            sets.extend(codes.map(|code| vec![(code, code + 1)]));
        }
        HirKind::Class(Class::Unicode(class)) => sets.push(non_ascii_part(class)),
        other => {
            for part in other.subs() {
                collect_sets(part, sets);
            }
        }
    }
}

fn non_ascii_part(class: &ClassUnicode) -> CharacterSet {
    let ranges = class.iter().filter(|range| !range.end().is_ascii());
    ranges.map(|range| (u32::from(range.start()).max(FIRST_NON_ASCII), u32::from(range.end()) + 1)).collect()
}
