//! The text form of a set of completion indexes, such as `1,3-5`.

use api_machinery::field::go_quote;

/// Consecutive indexes, both ends included.
#[derive(Clone, Copy)]
pub(super) struct Interval {
    pub first: i64,
    pub last: i64,
}

/// A malformed set of indexes, with upstream's message.
#[derive(Debug, thiserror::Error)]
pub(super) enum IndexesError {
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
    #[error("too large index: {}", go_quote(.0))]
    TooLarge(String),
    #[error("cannot convert string to integer for index: {}", go_quote(.0))]
    NotAnInteger(String),
    #[error(
        "the fragment {} violates the requirement that an index interval can have at most two parts separated by '-'",
        go_quote(.0)
    )]
    TooManyParts(String),
}

/// The intervals of the set, which must be increasing and below `completions`.
/// Follows upstream's `validateIndexesFormat`.
pub(super) fn parse(text: &str, completions: i64) -> Result<Vec<Interval>, IndexesError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let mut intervals: Vec<Interval> = Vec::new();
    for fragment in text.split(',') {
        let next = parse_interval(fragment, completions)?;
        if let Some(previous) = intervals.last()
            && previous.last >= next.first
        {
            return Err(IndexesError::NotIncreasing { previous: previous.last, current: next.first });
        }
        intervals.push(next);
    }
    Ok(intervals)
}

fn parse_interval(fragment: &str, completions: i64) -> Result<Interval, IndexesError> {
    match fragment.split('-').collect::<Vec<_>>()[..] {
        [only] => {
            let index = parse_index(only, completions)?;
            Ok(Interval { first: index, last: index })
        }
        [first, last] => {
            let first = parse_index(first, completions)?;
            let last = parse_index(last, completions)?;
            if first >= last {
                return Err(IndexesError::NotIncreasing { previous: first, current: last });
            }
            Ok(Interval { first, last })
        }
        _ => Err(IndexesError::TooManyParts(fragment.to_owned())),
    }
}

fn parse_index(text: &str, completions: i64) -> Result<i64, IndexesError> {
    match text.parse::<i64>() {
        Ok(index) if index < completions => Ok(index),
        Ok(_) => Err(IndexesError::TooLarge(text.to_owned())),
        Err(_) => Err(IndexesError::NotAnInteger(text.to_owned())),
    }
}

fn valid_intervals(text: &str, completions: i64) -> impl Iterator<Item = Interval> {
    text.split(',').filter_map(move |fragment| parse_interval(fragment, completions).ok())
}

/// The first index that two sets share. Malformed intervals are skipped.
pub(super) fn overlap(one: &str, other: &str, completions: i64) -> Option<i64> {
    let mut one = valid_intervals(one, completions).peekable();
    let mut other = valid_intervals(other, completions).peekable();

    loop {
        let a = *one.peek()?;
        let b = *other.peek()?;
        if a.last < b.first {
            one.next();
        } else if b.last < a.first {
            other.next();
        } else {
            return Some(a.first.max(b.first));
        }
    }
}
