//! Finds the name that was probably meant, and lists names in messages.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::snapshot::MAX_PARTS;
use crate::text::{Piece, Text};

/// The most names in one message.
pub const MAX_LISTED: usize = 6;
/// Comparing takes quadratic time.
const MAX_COMPARED_BYTES: usize = 128;
const MAX_CANDIDATES: usize = 2000;

/// Whether two names differ as a typo, another spelling or a forgotten prefix or suffix would make them.
pub fn is_similar(one: &str, other: &str) -> bool {
    distance(one, other).is_some()
}

/// The candidate that is most similar to a name that was not found.
pub fn closest<'a>(wanted: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let ranked = candidates
        .iter()
        .take(MAX_CANDIDATES)
        .filter_map(|candidate| Some((distance(wanted, candidate)?, *candidate)));
    ranked.min().map(|(_, candidate)| candidate)
}

fn distance(one: &str, other: &str) -> Option<usize> {
    if one == other || one.len().max(other.len()) > MAX_COMPARED_BYTES {
        return None;
    }

    let [one, other] = [one, other].map(|name| name.to_lowercase().replace(['_', '.', '/'], "-"));
    let (short, long) = if one.len() <= other.len() { (one, other) } else { (other, one) };

    let edits = strsim::osa_distance(&short.replace('-', ""), &long.replace('-', ""));
    let is_swap = edits == 1 && strsim::hamming(&short, &long) == Ok(2);
    let is_typo = is_swap || edits <= (long.len() / 4).min(2);
    let is_part = (short.len() > 2 && long.starts_with(&short))
        || long.starts_with(&format!("{short}-"))
        || long.ends_with(&format!("-{short}"));
    (is_typo || is_part).then_some(edits)
}

/// `a, b and 3 more`, or `none`.
pub fn list(names: &[impl Piece]) -> Text {
    let listed = Text::join(&names[..names.len().min(MAX_LISTED)], ", ");
    match names.len().saturating_sub(MAX_LISTED) {
        _ if names.is_empty() => "none".into(),
        0 => listed,
        more => text!("{} and {} more", listed, more),
    }
}

/// The names of a list's items.
pub fn item_names(list: &Value) -> Vec<&str> {
    list.array_field("items").iter().map(|item| item.str_at("/metadata/name")).collect()
}

/// Labels as `app=web,tier=front`.
pub fn format_labels(labels: &Value) -> String {
    let pairs = labels
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.str_or_empty()));
    pairs.collect::<Vec<_>>().join(",")
}

/// Whether `labels` has all of `wanted`.
pub fn has_labels(labels: &Value, wanted: &Value) -> bool {
    wanted.as_object().into_iter().flatten().all(|(key, value)| labels[key] == *value)
}

/// How well `labels` match `wanted`: two points for an equal label, and one for a similar one.
pub fn label_score(labels: &Value, wanted: &Value) -> usize {
    let score = |(key, value): (&String, &Value)| {
        let is_under_other_key =
            labels.as_object().is_some_and(|labels| labels.values().any(|own| own == value));
        match labels[key].as_str() {
            Some(own) if own == value => 2,
            Some(own) if is_similar(own, value.str_or_empty()) => 1,
            _ => usize::from(is_under_other_key),
        }
    };
    wanted.as_object().into_iter().flatten().take(MAX_PARTS).map(score).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plausible_mistakes_are_similar() {
        for (one, other) in
            [("backend", "backned"), ("DB_HOST", "db-host"), ("db", "db-svc"), ("postgres", "postgresql")]
        {
            assert!(is_similar(one, other), "{one} {other}");
        }
        for (one, other) in [("web", "web"), ("api", "app"), ("frontend", "backend"), ("db", "dbt")] {
            assert!(!is_similar(one, other), "{one} {other}");
        }
    }
}
