//! The text form of a set of completion indexes, such as `1,3-5`.

use api_machinery::field::go_quote;

/// The intervals of the set, which must be increasing and below `completions`.
pub(super) fn parse(text: &str, completions: i64) -> Result<Vec<(i64, i64)>, String> {
    let mut intervals: Vec<(i64, i64)> = Vec::new();
    for fragment in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = interval(fragment, completions)?;
        if let Some((_, previous)) = intervals.last().filter(|(_, previous)| *previous >= first) {
            return Err(format!("non-increasing order, previous: {previous}, current: {first}"));
        }
        intervals.push((first, last));
    }
    Ok(intervals)
}

fn interval(fragment: &str, completions: i64) -> Result<(i64, i64), String> {
    let index = |text: &str| match text.parse::<i64>() {
        Ok(index) if index < completions => Ok(index),
        Ok(_) => Err(format!("too large index: {}", go_quote(text))),
        Err(_) => Err(format!("cannot convert string to integer for index: {}", go_quote(text))),
    };
    match fragment.split('-').collect::<Vec<_>>()[..] {
        [only] => index(only).map(|index| (index, index)),
        [first, last] => match (index(first)?, index(last)?) {
            (first, last) if first < last => Ok((first, last)),
            (first, last) => Err(format!("non-increasing order, previous: {first}, current: {last}")),
        },
        _ => Err(format!(
            "the fragment {} violates the requirement that an index interval can have at most two parts separated by '-'",
            go_quote(fragment)
        )),
    }
}

/// The first index that two sets share. Malformed intervals are skipped.
pub(super) fn overlap(one: &str, other: &str, completions: i64) -> Option<i64> {
    let [mut one, mut other] = [one, other]
        .map(|text| text.split(',').filter_map(move |part| interval(part, completions).ok()).peekable());
    loop {
        let a = *one.peek()?;
        let b = *other.peek()?;
        if a.1 < b.0 {
            one.next();
        } else if b.1 < a.0 {
            other.next();
        } else {
            return Some(a.0.max(b.0));
        }
    }
}
