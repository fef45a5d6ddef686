//! Sets of completion indexes as statuses have them: `1,3-5,7`. Pure.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A set of indexes. It keeps intervals, because a few bytes of a status can list two billion indexes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Indexes {
    /// The last index of each interval, by its first. Intervals neither overlap nor touch.
    intervals: BTreeMap<i32, i32>,
}

impl Indexes {
    fn insert(&mut self, interval: RangeInclusive<i32>) {
        let (mut first, mut last) = interval.into_inner();
        // Absorb every interval that overlaps or touches the new one.
        while let Some((&start, &end)) = self.intervals.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            self.intervals.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }

        self.intervals.insert(first, last);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.count_within(&(0..=i32::MAX))
    }

    pub(crate) fn count_within(&self, bounds: &RangeInclusive<i32>) -> usize {
        let overlapping =
            self.intervals.range(..=bounds.end()).rev().take_while(|(_, last)| *last >= bounds.start());
        overlapping.map(|(first, last)| (*first.max(bounds.start())..=*last.min(bounds.end())).count()).sum()
    }

    pub(crate) fn contains(&self, index: i32) -> bool {
        self.end_of_interval(index).is_some()
    }

    /// The last index of the interval that contains `index`.
    pub(crate) fn end_of_interval(&self, index: i32) -> Option<i32> {
        let (_, &last) = self.intervals.range(..=index).next_back()?;
        (index <= last).then_some(last)
    }
}

impl Extend<i32> for Indexes {
    fn extend<I: IntoIterator<Item = i32>>(&mut self, indexes: I) {
        for index in indexes {
            self.insert(index..=index);
        }
    }
}

/// Parses an index list, dropping entries that are not indexes below `completions`.
pub(crate) fn parse(text: &str, completions: i32) -> Indexes {
    let mut indexes = Indexes::default();
    for interval in intervals(text, completions) {
        indexes.insert(interval);
    }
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
    let intervals = indexes.intervals.iter().map(|(first, last)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    });
    intervals.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_may_list_billions_of_indexes() {
        let mut indexes = parse("9-2000000000,1-3,5,2-4", i32::MAX);
        indexes.extend([7, 8]);

        assert_eq!(to_text(&indexes), "1-5,7-2000000000");
        assert_eq!(indexes.len(), 1_999_999_999);
        assert_eq!(indexes.count_within(&(4..=8)), 4);
        assert_eq!([0, 5, 6, 7].map(|index| indexes.contains(index)), [false, true, false, true]);
    }
}
