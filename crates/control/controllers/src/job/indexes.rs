//! Sets of completion indexes as statuses have them: `1,3-5,7`. Pure.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

pub(crate) type Indexes = BTreeSet<i32>;

/// Parses an index list, dropping entries that are not indexes below `completions`.
pub(crate) fn parse(text: &str, completions: i32) -> Indexes {
    let mut indexes = Indexes::new();
    indexes.extend(intervals(text, completions).flatten());
    indexes
}

/// The non-empty intervals of an index list, cut off at `completions`.
pub(crate) fn intervals(text: &str, completions: i32) -> impl Iterator<Item = RangeInclusive<i32>> {
    text.split(',').filter_map(move |part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = first.parse::<i32>().ok()?.max(0);
        let last = last.parse::<i32>().ok()?.min(completions.saturating_sub(1));
        (first <= last).then_some(first..=last)
    })
}

/// The shortest text: two neighbours are a list, three a range.
pub(crate) fn to_text(indexes: &Indexes) -> String {
    let mut runs: Vec<(i32, i32)> = Vec::new();
    for index in indexes {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *index => *last = *index,
            _ => runs.push((*index, *index)),
        }
    }
    let intervals = runs.iter().map(|(first, last)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    });
    intervals.collect::<Vec<_>>().join(",")
}
