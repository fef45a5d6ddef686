//! Version priority and deprecation warnings of CRDs.

use std::cmp::Ordering;

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The sort key of a version: GA above beta above alpha, then by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    stability: Stability,
    major: u64,
    minor: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stability {
    Alpha,
    Beta,
    Ga,
}

fn rank(name: &str) -> Option<Rank> {
    let rest = name.strip_prefix('v')?;
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let (major, rest) = rest.split_at(digits);
    let major = parse_number(major)?;
    if rest.is_empty() {
        return Some(Rank { stability: Stability::Ga, major, minor: 0 });
    }

    let (stability, minor) = match rest.strip_prefix("beta") {
        Some(minor) => (Stability::Beta, minor),
        None => (Stability::Alpha, rest.strip_prefix("alpha")?),
    };
    Some(Rank { stability, major, minor: parse_number(minor)? })
}

fn parse_number(text: &str) -> Option<u64> {
    if text.starts_with('0') || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Orders versions by priority, greatest first: `v10`, `v2`, `v1`, `v11beta2`, `v3beta1`, `v12alpha1`, then other names
/// alphabetically.
pub fn compare(a: &str, b: &str) -> Ordering {
    match (rank(a), rank(b)) {
        (Some(first), Some(second)) => first.cmp(&second),
        (Some(_), None) => Ordering::Greater,
        (None, Some(_)) => Ordering::Less,
        (None, None) => b.cmp(a),
    }
}

/// The warning for clients that use this version, if it is deprecated.
/// Follows upstream's `defaultDeprecationWarning`.
pub(super) fn deprecation(spec: &Value, version: &Value) -> Option<String> {
    if version["deprecated"] != Value::Bool(true) {
        return None;
    }
    if let Some(text) = version["deprecationWarning"].as_str() {
        return Some(text.to_owned());
    }

    let group = spec["group"].str_or_empty();
    let kind = spec["names"]["kind"].str_or_empty();
    let name = version["name"].str_or_empty();
    let warning = format!("{group}/{name} {kind} is deprecated");

    let replacement = spec["versions"]
        .array_or_empty()
        .iter()
        .filter(|other| other["served"] == true && other["deprecated"] != true)
        .filter_map(|other| other["name"].as_str())
        .filter(|other| compare(other, name).is_gt())
        .max_by(|a, b| compare(a, b));
    match replacement {
        Some(replacement) => Some(format!("{warning}; use {group}/{replacement} {kind}")),
        None => Some(warning),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order() {
        let sorted = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "a",
            "foo1",
            "v01",
            "v1beta",
        ];
        let mut names = sorted;
        names.reverse();
        names.sort_by(|a, b| compare(b, a));
        assert_eq!(names, sorted);
    }

    #[test]
    fn what_is_said_of_deprecated_versions() {
        let spec = serde_json::json!({"group": "example.com", "names": {"kind": "Widget"}, "versions": [
            {"name": "v1alpha1", "served": true, "deprecated": true},
            {"name": "v1beta1", "served": true, "deprecated": true, "deprecationWarning": "no more"},
            {"name": "v1", "served": true}, {"name": "v2", "served": false},
            {"name": "v3", "served": true, "deprecated": true},
        ]});
        let said: Vec<Option<String>> =
            (0..5).map(|index| deprecation(&spec, &spec["versions"][index])).collect();
        let expected = [
            Some("example.com/v1alpha1 Widget is deprecated; use example.com/v1 Widget"),
            Some("no more"),
            None,
            None,
            Some("example.com/v3 Widget is deprecated"),
        ];
        assert_eq!(said, expected.map(|text| text.map(str::to_owned)));
    }
}
