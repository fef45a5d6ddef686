//! Validators that claims, classes and slices share: names, configurations, taints, and bounded lists and maps.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::check;
use crate::core::validate_driver_name;

pub(super) const MAX_SELECTORS: usize = 32;
pub(super) const MAX_REQUESTS: usize = 32;
pub(super) const MAX_CONFIGURATIONS: usize = 32;
/// The limit on attributes plus capacities of one device.
pub(super) const MAX_ATTRIBUTES_AND_CAPACITIES: usize = 32;
const MAX_IDENTIFIER_BYTES: usize = 32;
const MAX_POOL_BYTES: usize = 253;
/// The size limit of opaque driver data, as JSON.
const MAX_DATA_BYTES: usize = 10 << 10;
const MAX_BINDING_CONDITIONS: usize = 4;

/// Validates the items of a list, unless it has too many. Follows upstream's `validateSlice`.
pub(super) fn validate_items<'v>(
    list: &At<'_, 'v>,
    max: usize,
    errors: &mut Errors,
    check: impl Fn(&At<'_, 'v>, &mut Errors),
) {
    if list.len() > max {
        return list.too_many(errors, list.len(), max);
    }
    for item in list.items() {
        check(&item, errors);
    }
}

/// As [`validate_items`], and items must be unique: by a string field, or by value without one.
pub(super) fn validate_unique_items<'v>(
    list: &At<'_, 'v>,
    max: usize,
    field: &str,
    errors: &mut Errors,
    check: impl Fn(&At<'_, 'v>, &mut Errors),
) {
    validate_items(list, max, errors, check);
    if list.len() > max {
        return;
    }

    let mut seen = BTreeSet::new();
    for item in list.items() {
        let key = if field.is_empty() { item.text() } else { item.get(field).text() };
        if !seen.insert(key) {
            item.duplicate_as(errors, key);
        }
    }
}

/// Validates the entries of a map. Errors leave out the middle of a key that is longer than `longest_key`.
/// Follows upstream's `validateMap` and `truncateIfTooLong`.
pub(super) fn validate_entries(
    map: &At,
    longest_key: usize,
    errors: &mut Errors,
    check: &dyn Fn(&str, &At, &mut Errors),
) {
    for (key, entry) in map.entries() {
        if key.len() <= longest_key {
            check(key, &entry, errors);
            continue;
        }

        let bytes = key.as_bytes();
        let shown = longest_key - "...".len();
        let start = String::from_utf8_lossy(&bytes[..shown.div_ceil(2)]);
        let end = String::from_utf8_lossy(&bytes[bytes.len() - shown / 2..]);
        let path = format!("{}[{start}...{end}]", map.path());
        check(key, &At::named(&path, entry.value().unwrap_or(&Value::Null)), errors);
    }
}

/// The name of a pool: DNS subdomains with slashes between.
pub(super) fn validate_pool_name(name: &At, errors: &mut Errors) {
    if !name.must_be_set(errors) {
        return;
    }

    if name.text().len() > MAX_POOL_BYTES {
        name.too_long(errors, MAX_POOL_BYTES);
    }
    for part in name.text().split('/') {
        for message in names::is_dns1123_subdomain(part) {
            name.invalid_as(errors, part, message);
        }
    }
}

/// A DNS label, such as the name of a device or of a request.
pub(super) fn validate_dns_label(name: &At, errors: &mut Errors) {
    name.all_invalid(errors, names::is_dns1123_label(name.text()));
}

/// The name of an attribute or a capacity, `id` or `domain/id`; errors are about `at`.
pub(super) fn validate_qualified_name(at: &At, name: &str, errors: &mut Errors) {
    match name.split('/').collect::<Vec<_>>()[..] {
        [id] => validate_identifier(at, id, errors),
        [domain, id] => {
            if domain.is_empty() {
                at.invalid_as(errors, "", "the domain must not be empty");
            } else {
                validate_driver_name(&At::named(&at.path(), &Value::from(domain)), errors);
            }
            if id.is_empty() {
                at.invalid_as(errors, "", "the name must not be empty");
            } else {
                validate_identifier(at, id, errors);
            }
        }
        // Upstream does not validate a name with more slashes.
        _ => {}
    }
}

pub(super) fn validate_fully_qualified(at: &At, errors: &mut Errors) {
    validate_qualified_name(at, at.text(), errors);
    if !at.text().contains('/') {
        at.invalid(errors, "a fully qualified name must be a domain and a name separated by a slash");
    }
}

fn validate_identifier(at: &At, id: &str, errors: &mut Errors) {
    if id.len() > MAX_IDENTIFIER_BYTES {
        at.too_long(errors, MAX_IDENTIFIER_BYTES);
    }
    for message in names::is_c_identifier(id) {
        at.invalid_as(errors, id, message);
    }
}

pub(super) fn validate_configuration(config: &At, errors: &mut Errors) {
    let opaque = config.get("opaque");
    if !opaque.is_set() {
        return opaque.required(errors, "");
    }
    validate_driver_name(&opaque.get("driver"), errors);
    validate_opaque_data(&opaque.get("parameters"), errors);
}

/// A JSON object that a driver defines.
pub(super) fn validate_opaque_data(at: &At, errors: &mut Errors) {
    match at.value() {
        None => at.required(errors, ""),
        Some(value) if value.to_string().len() > MAX_DATA_BYTES => at.too_long(errors, MAX_DATA_BYTES),
        Some(value) if !value.is_object() => {
            at.invalid_as(errors, "<value omitted>", "must be a valid JSON object");
        }
        Some(_) => {}
    }
}

const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

pub(super) fn validate_taint(taint: &At, errors: &mut Errors) {
    let key = taint.get("key");
    key.all_invalid(errors, names::is_qualified_name(key.text()));
    check::name(&taint.get("value"), names::is_valid_label_value, errors);
    check::required_one_of(&taint.get("effect"), EFFECTS, errors);
}

pub(super) fn validate_toleration(toleration: &At, errors: &mut Errors) {
    let key = toleration.get("key");
    let operator = toleration.get("operator");
    let value = toleration.get("value");

    check::name(&key, names::is_qualified_name, errors);
    match operator.text() {
        "Exists" if !value.is_empty() => value.invalid(errors, "must be empty for operator `Exists`"),
        "Exists" => {}
        "Equal" => value.all_invalid(errors, names::is_valid_label_value(value.text())),
        _ => check::required_one_of(&operator, &["Equal", "Exists"], errors),
    }
    check::one_of(&toleration.get("effect"), EFFECTS, errors);
}

/// Conditions that a pod's binding waits for, and those that end the wait.
/// Follows upstream's `validateDeviceBindingParameters`.
pub(super) fn validate_binding_conditions(device: &At, errors: &mut Errors) {
    let conditions = device.get("bindingConditions");
    let failures = device.get("bindingFailureConditions");
    for list in [&conditions, &failures] {
        validate_items(list, MAX_BINDING_CONDITIONS, errors, |name, errors| {
            name.all_invalid(errors, names::is_qualified_name(name.text()));
        });
    }

    for list in [&conditions, &failures] {
        let mut seen = BTreeSet::new();
        for name in list.items() {
            if !seen.insert(name.text()) {
                name.duplicate(errors);
            }
        }
    }

    let awaited: BTreeSet<&str> = conditions.texts().collect_btree();
    for name in failures.items() {
        if awaited.contains(name.text()) {
            name.invalid(errors, "bindingFailureConditions must not overlap with bindingConditions");
        }
    }

    match (conditions.is_empty(), failures.is_empty()) {
        (true, false) => {
            conditions.invalid(errors, "bindingConditions are required to use bindingFailureConditions");
        }
        (false, true) => {
            failures.invalid(errors, "bindingFailureConditions are required to use bindingConditions");
        }
        _ => {}
    }
}
