//! Validators that several kinds share: numbers, names, labels, selectors, addresses, immutability.
//!
//! Each takes a cursor and reports errors at its path.

pub(crate) mod embedded_json;
mod ip;
pub(crate) mod resources;
pub(crate) mod table;

use std::collections::BTreeSet;

use api_machinery::field::{Errors, Path};
use api_machinery::{names, selector};
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;

pub(crate) use ip::{
    canonical_ip, cidr, cidr_has_leading_zeros, cidr_problem, ip, parse_cidr, parse_ip, parse_sloppy_ip,
};

/// The error detail for a negative value.
pub const NEGATIVE: &str = "must be greater than or equal to 0";
/// The error detail for a change to an immutable field.
pub const IMMUTABLE: &str = "field is immutable";

/// A name validator, which returns error details.
pub(crate) type NameCheck = fn(&str) -> Vec<String>;

pub(crate) fn not_negative(at: &At, errors: &mut Errors) {
    if at.int().is_some_and(|n| n < 0) {
        at.invalid(errors, NEGATIVE);
    }
}

pub(crate) fn between(at: &At, low: i64, high: i64, errors: &mut Errors) {
    if at.int().is_some_and(|n| n < low || n > high) {
        at.invalid(errors, names::inclusive_range(low, high));
    }
}

pub(crate) fn max_items(list: &At, max: usize, errors: &mut Errors) {
    if list.len() > max {
        list.too_many(errors, list.len(), max);
    }
}

/// An optional enum. An empty string counts as set: normalization keeps it only where upstream sees it too.
pub(crate) fn one_of(at: &At, supported: &[&str], errors: &mut Errors) {
    if at.is_set() && !supported.contains(&at.text()) {
        at.not_supported(errors, supported);
    }
}

/// An enum; an unset one is reported as an unsupported empty string.
pub(crate) fn supported(at: &At, supported: &[&str], errors: &mut Errors) {
    if !supported.contains(&at.text()) {
        at.not_supported(errors, supported);
    }
}

pub(crate) fn required_one_of(at: &At, supported: &[&str], errors: &mut Errors) {
    if at.must_be_set(errors) && !supported.contains(&at.text()) {
        at.not_supported(errors, supported);
    }
}

pub(crate) fn name(at: &At, check: NameCheck, errors: &mut Errors) {
    if !at.is_empty() {
        at.all_invalid(errors, check(at.text()));
    }
}

/// As [`name`], for a pointer field: an empty string is checked too.
pub(crate) fn name_if_set(at: &At, check: NameCheck, errors: &mut Errors) {
    if at.is_set() {
        at.all_invalid(errors, check(at.text()));
    }
}

pub(crate) fn required_name(at: &At, check: NameCheck, errors: &mut Errors) {
    if at.must_be_set(errors) {
        at.all_invalid(errors, check(at.text()));
    }
}

/// The first label of a dotted name that is not a DNS label, with the reasons.
pub(crate) fn first_invalid_label(name: &str) -> Option<(&str, Vec<String>)> {
    name.split('.')
        .map(|label| (label, names::is_dns1123_label(label)))
        .find(|(_, messages)| !messages.is_empty())
}

pub(crate) fn labels(at: &At, errors: &mut Errors) {
    if let Some(map) = at.object() {
        api_machinery::meta::validate_labels(map, &Path::new(&at.path()), errors);
    }
}

/// The metadata of a template for PVCs or ResourceClaims: labels and annotations only.
pub(crate) fn template_metadata(metadata: &At, errors: &mut Errors) {
    let annotations = metadata.get("annotations");
    if let Some(map) = annotations.object() {
        api_machinery::meta::validate_annotations(map, &Path::new(&annotations.path()), errors);
    }
    labels(&metadata.get("labels"), errors);

    for (field, value) in metadata.entries() {
        let is_set = !value.is_empty() || value.value().is_some_and(Value::is_array);
        if is_set && !matches!(field, "annotations" | "labels") {
            // Upstream's `validateFieldAllowList` lowercases only the first letter of the Go field's name.
            metadata.get(if field == "uid" { "uID" } else { field }).forbidden(errors, "cannot be set");
        }
    }
}

pub(crate) fn label_selector(at: &At, errors: &mut Errors) {
    if let Some(value) = at.value() {
        selector::validate_label_selector(value, &Path::new(&at.path()), errors);
    }
}

/// A string field must be unique among the list's items.
pub(crate) fn unique_field(list: &At, field: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for item in list.items() {
        let value = item.get(field);
        if !seen.insert(value.text()) {
            value.duplicate_as(errors, value.text());
        }
    }
}

pub(crate) fn immutable(new: &At, old: &At, errors: &mut Errors) {
    if !unchanged(new.value(), old.value()) {
        new.invalid(errors, IMMUTABLE);
    }
}

/// Equality of values in their normal form, where an empty object is a struct that is set, such as `emptyDir: {}`.
pub(crate) fn unchanged(new: Option<&Value>, old: Option<&Value>) -> bool {
    equal(new, old, false)
}

/// As [`unchanged`] for specs of pods and PVCs, whose quantities are compared by value: `1Ki` equals `1024`.
pub(crate) fn equivalent(new: Option<&Value>, old: Option<&Value>) -> bool {
    if unchanged(new, old) {
        return true;
    }
    let (Some(new), Some(old)) = (new, old) else { return false };

    let mut in_old_notation = new.clone();
    resources::keep_notation(&mut in_old_notation, old, "");
    unchanged(Some(&in_old_notation), Some(old))
}

/// Equality of values that were derived from objects: absent, null and empty are equal.
pub(crate) fn equal_ignoring_empty(new: Option<&Value>, old: Option<&Value>) -> bool {
    equal(new, old, true)
}

/// As [`equal_ignoring_empty`], but a map that the request sent empty differs from an absent one.
pub(crate) fn equal_unless_sent_empty(new: Option<&Value>, old: Option<&Value>) -> bool {
    equal_ignoring_empty(new, old) && (old.is_some() || !new.is_some_and(Value::is_object))
}

fn equal(new: Option<&Value>, old: Option<&Value>, ignore_empty_objects: bool) -> bool {
    let is_blank = |value: &Value| match value {
        Value::Null => true,
        Value::Array(a) => a.is_empty(),
        Value::Object(o) => ignore_empty_objects && o.is_empty(),
        _ => false,
    };

    match (new.filter(|value| !is_blank(value)), old.filter(|value| !is_blank(value))) {
        (None, None) => true,
        (Some(new), Some(old)) if new == old => true,
        (Some(Value::Object(new)), Some(Value::Object(old))) => {
            let keys: BTreeSet<&String> = new.keys().chain(old.keys()).collect_btree();
            keys.into_iter().all(|key| equal(new.get(key), old.get(key), ignore_empty_objects))
        }
        (Some(Value::Array(new)), Some(Value::Array(old))) => {
            new.len() == old.len()
                && new.iter().zip(old).all(|(n, o)| equal(Some(n), Some(o), ignore_empty_objects))
        }
        _ => false,
    }
}

pub(crate) fn port(at: &At, errors: &mut Errors) {
    match at.value() {
        Some(Value::String(name)) => at.all_invalid(errors, names::is_valid_port_name(name)),
        Some(Value::Number(_)) => port_number(at, errors),
        // Absent is 0 in Go.
        _ => at.invalid_as(errors, 0, names::inclusive_range(1, 65535)),
    }
}

pub(crate) fn port_number(at: &At, errors: &mut Errors) {
    for message in names::is_valid_port_num(at.int().unwrap_or(0)) {
        at.invalid_as(errors, at.int().unwrap_or(0), message);
    }
}

/// Parses a percentage such as `25%`.
pub(crate) fn percent_of(at: &At) -> Option<i64> {
    let digits = at.text().strip_suffix('%')?;
    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// The number or percentage here; 0 if it is neither.
pub(crate) fn int_or_percent_value(at: &At) -> i64 {
    percent_of(at).or(at.int()).or(at.text().parse().ok()).unwrap_or(0)
}

pub(crate) fn int_or_percent(at: &At, errors: &mut Errors) {
    match at.value() {
        None => {}
        Some(Value::String(_)) if percent_of(at).is_some() => {}
        Some(Value::String(_)) => at.invalid(
            errors,
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
        ),
        _ => not_negative(at, errors),
    }
}

/// A percentage is 100 at most.
pub(crate) fn at_most_100_percent(at: &At, errors: &mut Errors) {
    if percent_of(at).is_some_and(|percent| percent > 100) {
        at.invalid(errors, "must not be greater than 100%");
    }
}

/// Whether a string matches upstream's pattern for a condition's reason.
fn is_reason(text: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b',' | b':');
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(is_allowed)
        && !text.ends_with([',', ':'])
}

const REASON: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";
const MAX_REASON_BYTES: usize = 1 << 10;
const MAX_MESSAGE_BYTES: usize = 32 << 10;

/// Conditions with unique types.
pub(crate) fn conditions(list: &At, max: usize, errors: &mut Errors) {
    max_items(list, max, errors);

    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let kind = condition.get("type");
        let reason = condition.get("reason");
        if !seen.insert(kind.text()) {
            kind.duplicate(errors);
        }
        kind.all_invalid(errors, names::is_qualified_name(kind.text()));
        supported(&condition.get("status"), &["False", "True", "Unknown"], errors);

        let generation = condition.get("observedGeneration");
        if generation.int().is_some_and(|generation| generation < 0) {
            generation.invalid(errors, "must be greater than or equal to zero");
        }
        condition.get("lastTransitionTime").must_be_set(errors);

        if reason.must_be_set(errors) && !is_reason(reason.text()) {
            reason.invalid(errors, REASON);
        }
        for (text, max_bytes) in [(&reason, MAX_REASON_BYTES), (&condition.get("message"), MAX_MESSAGE_BYTES)]
        {
            if text.text().len() > max_bytes {
                text.too_long(errors, max_bytes);
            }
        }
    }
}
