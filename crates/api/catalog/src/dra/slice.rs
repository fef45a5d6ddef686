//! Validation of ResourceSlices and DeviceTaintRules.

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use super::capacity;
use super::shared::{
    MAX_ATTRIBUTES_AND_CAPACITIES, validate_binding_conditions, validate_dns_label, validate_entries,
    validate_items, validate_pool_name, validate_qualified_name, validate_taint, validate_unique_items,
};
use crate::at::At;
use crate::check;
use crate::core::pod::scheduling::validate_node_selector;
use crate::core::validate_driver_name;

const MAX_DEVICES: usize = 128;
/// The limit for slices that use taints or counters.
const MAX_ADVANCED_DEVICES: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTERS: usize = 32;
const MAX_CONSUMPTIONS: usize = 2;
const MAX_CONDITIONS: usize = 8;
const MAX_ATTRIBUTE_BYTES: usize = 64;
/// A domain, a slash and an identifier.
const MAX_QUALIFIED_NAME_BYTES: usize = 63 + 1 + 32;
const NOT_TRUE: &str = "must be either unset or set to true";
const ONE_VALUE: &str = "exactly one value must be specified";
const ONE_NODE_SELECTION: &str =
    "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
const ONE_DEVICE_NODE_SELECTION: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
const NOT_PER_DEVICE: &str = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";

/// Follows upstream's `validateResourceSliceSpec`.
pub(super) fn validate_slice(slice: &Value, old: Option<&Value>, errors: &mut Errors) {
    let root = At::root(slice);
    let spec = root.get("spec");
    let driver = spec.get("driver");
    let pool = spec.get("pool");
    let name = pool.get("name");
    validate_driver_name(&driver, errors);
    validate_pool_name(&name, errors);

    let count = pool.get("resourceSliceCount");
    let generation = pool.get("generation");
    if count.int().unwrap_or(0) <= 0 {
        count.invalid_as(errors, count.int().unwrap_or(0), "must be greater than zero");
    }
    if generation.int().unwrap_or(0) < 0 {
        generation.invalid(errors, "must be greater than or equal to zero");
    }

    if let Some(old) = old {
        let old_root = At::root(old);
        let node = spec.get("nodeName");
        let previous = old_root.get("spec");
        check::immutable(&name, &previous.get("pool").get("name"), errors);
        check::immutable(&driver, &previous.get("driver"), errors);
        check::immutable(&node, &previous.get("nodeName"), errors);
    }
    validate_node_selection(&spec, errors);

    let devices = spec.get("devices");
    let counters = spec.get("sharedCounters");
    if devices.is_set() && counters.is_set() {
        spec.invalid_as(errors, "", "only one of `sharedCounters` or `devices` is allowed");
    }

    let max =
        if devices.array().iter().any(has_taints_or_counters) { MAX_ADVANCED_DEVICES } else { MAX_DEVICES };
    let per_device = spec.get("perDeviceNodeSelection").flag();
    let old_devices = old.and_then(|old| old["spec"]["devices"].as_array());
    validate_unique_items(&devices, max, "name", errors, |device, errors| {
        let previous =
            old_devices.into_iter().flatten().find(|previous| previous["name"] == device.get("name").text());
        validate_device(device, previous, per_device, errors);
    });

    validate_unique_items(&counters, MAX_COUNTER_SETS, "name", errors, |set, errors| {
        check::required_name(&set.get("name"), names::is_dns1123_label, errors);
        validate_counters(set, errors);
    });
}

fn has_taints_or_counters(device: &Value) -> bool {
    ["taints", "consumesCounters"]
        .iter()
        .any(|field| device[field].as_array().is_some_and(|list| !list.is_empty()))
}

/// The nodes that a slice's devices are on: one, some, all, or per device.
fn validate_node_selection(spec: &At, errors: &mut Errors) {
    let flags = [("allNodes", "`allNodes`"), ("perDeviceNodeSelection", "`perDeviceNodeSelection`")];
    let set_fields = validate_node_selection_fields(
        spec,
        "must be either unset or set to a non-empty string",
        &flags,
        errors,
    );

    let selector = spec.get("nodeSelector");
    let terms = selector.get("nodeSelectorTerms");
    if selector.is_set() && terms.len() != 1 {
        terms.invalid(errors, "must have exactly one node selector term");
    }

    match set_fields.len() {
        0 => spec.required(errors, ONE_NODE_SELECTION),
        1 => {}
        _ => spec.invalid_as(
            errors,
            format!("{{{}}}", set_fields.join(", ")),
            format!("{ONE_NODE_SELECTION}, but multiple fields are set"),
        ),
    }
}

/// Returns the node selection fields that are set, quoted as in upstream's messages.
fn validate_node_selection_fields(
    at: &At,
    empty_name_detail: &str,
    flags: &[(&'static str, &'static str)],
    errors: &mut Errors,
) -> Vec<&'static str> {
    let mut set_fields = Vec::new();
    let node = at.get("nodeName");
    let selector = at.get("nodeSelector");
    if node.is_set() && node.is_empty() {
        node.invalid(errors, empty_name_detail);
    } else if node.is_set() {
        set_fields.push("`nodeName`");
        check::name(&node, names::is_dns1123_subdomain, errors);
    }

    if selector.is_set() {
        set_fields.push("`nodeSelector`");
        validate_node_selector(&selector, errors);
    }

    for (field, quoted) in flags {
        let flag = at.get(field);
        match flag.value() {
            Some(Value::Bool(true)) => set_fields.push(quoted),
            Some(_) => flag.invalid(errors, NOT_TRUE),
            None => {}
        }
    }
    set_fields
}

/// Follows upstream's `validateDevice`.
fn validate_device(device: &At, old: Option<&Value>, per_device: bool, errors: &mut Errors) {
    validate_dns_label(&device.get("name"), errors);

    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let total = attributes.len_of_map() + capacity.len_of_map();
    if total > MAX_ATTRIBUTES_AND_CAPACITIES {
        let detail = format!(
            "the total number of attributes and capacities must not exceed {MAX_ATTRIBUTES_AND_CAPACITIES}"
        );
        device.invalid_as(errors, total, detail);
    }
    validate_entries(&attributes, MAX_QUALIFIED_NAME_BYTES, errors, &|name, value, errors| {
        validate_qualified_name(&attributes, name, errors);
        validate_attribute(value, errors);
    });

    let changed =
        |at: &At, field: &str| old.is_none_or(|old| !check::equal_ignoring_empty(at.value(), old.get(field)));
    let shared = device.get("allowMultipleAllocations");
    if changed(&capacity, "capacity") || changed(&shared, "allowMultipleAllocations") {
        validate_entries(&capacity, MAX_QUALIFIED_NAME_BYTES, errors, &|name, entry, errors| {
            validate_qualified_name(&capacity, name, errors);
            if shared.flag() {
                capacity::validate_policy(entry, errors);
            } else if entry.get("requestPolicy").is_set() {
                entry.get("requestPolicy").forbidden(errors, "allowMultipleAllocations must be true");
            }
        });
    }

    let taints = device.get("taints");
    if changed(&taints, "taints") {
        validate_items(&taints, MAX_TAINTS, errors, validate_taint);
    }

    let consumptions = device.get("consumesCounters");
    validate_unique_items(&consumptions, MAX_CONSUMPTIONS, "counterSet", errors, |set, errors| {
        // Stored data: a slice may have a name that no counter set can have.
        if changed(&consumptions, "consumesCounters") {
            check::required_name(&set.get("counterSet"), names::is_dns1123_label, errors);
        }
        validate_counters(set, errors);
    });
    validate_device_node_selection(device, per_device, errors);
    validate_binding_conditions(device, errors);
}

fn validate_device_node_selection(device: &At, per_device: bool, errors: &mut Errors) {
    if !per_device {
        if ["nodeName", "nodeSelector", "allNodes"].iter().any(|field| device.get(field).is_set()) {
            device.invalid_as(errors, Value::Null, NOT_PER_DEVICE);
        }
        return;
    }

    let set_fields =
        validate_node_selection_fields(device, "must not be empty", &[("allNodes", "`allNodes`")], errors);
    match set_fields.len() {
        0 => device.required(errors, ONE_DEVICE_NODE_SELECTION),
        1 => {}
        _ => device.invalid_as(errors, format!("{{{}}}", set_fields.join(", ")), ONE_DEVICE_NODE_SELECTION),
    }
}

fn validate_attribute(attribute: &At, errors: &mut Errors) {
    let text = attribute.get("string");
    let version = attribute.get("version");
    if text.text().len() > MAX_ATTRIBUTE_BYTES {
        text.too_long(errors, MAX_ATTRIBUTE_BYTES);
    }
    if version.is_set() {
        if !is_semver(version.text()) {
            version.invalid(errors, "must be a string compatible with semver.org spec 2.0.0");
        }
        if version.text().len() > MAX_ATTRIBUTE_BYTES {
            version.too_long(errors, MAX_ATTRIBUTE_BYTES);
        }
    }

    match attribute.len_of_map() {
        0 => attribute.invalid_as(errors, "", ONE_VALUE),
        1 => {}
        _ => attribute.invalid(errors, ONE_VALUE),
    }
}

/// `1.2.3-rc.1+build`.
fn is_semver(text: &str) -> bool {
    let mut rest = text;
    if let Some((before, build)) = rest.split_once('+') {
        if !build.split('.').all(is_semver_identifier) {
            return false;
        }
        rest = before;
    }

    if let Some((before, pre_release)) = rest.split_once('-') {
        if !pre_release.split('.').all(is_pre_release_identifier) {
            return false;
        }
        rest = before;
    }

    rest.split('.').count() == 3 && rest.split('.').all(is_semver_number)
}

fn is_semver_identifier(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

fn is_semver_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()) && (text == "0" || !text.starts_with('0'))
}

fn is_pre_release_identifier(text: &str) -> bool {
    if text.bytes().all(|b| b.is_ascii_digit()) { is_semver_number(text) } else { is_semver_identifier(text) }
}

/// A pool's shared counters, or a device's consumption of them.
fn validate_counters(set: &At, errors: &mut Errors) {
    let counters = set.get("counters");
    counters.must_be_set(errors);
    if counters.len_of_map() > MAX_COUNTERS {
        return counters.too_many(errors, counters.len_of_map(), MAX_COUNTERS);
    }

    for (name, _) in counters.entries() {
        for message in names::is_dns1123_label(name) {
            counters.invalid_as(errors, name, message);
        }
    }
}

pub(super) fn validate_taint_rule(rule: &Value, errors: &mut Errors) {
    let root = At::root(rule);
    let spec = root.get("spec");
    let selector = spec.get("deviceSelector");
    let driver = selector.get("driver");
    let pool = selector.get("pool");
    let device = selector.get("device");

    if driver.is_set() {
        validate_driver_name(&driver, errors);
    }
    if pool.is_set() {
        validate_pool_name(&pool, errors);
    }
    if device.is_set() {
        validate_dns_label(&device, errors);
    }
    validate_taint(&spec.get("taint"), errors);
}

pub(super) fn validate_taint_rule_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    check::conditions(&root.get("status").get("conditions"), MAX_CONDITIONS, errors);
}

#[cfg(test)]
mod tests {
    use super::is_semver;

    #[test]
    fn versions() {
        for good in ["0.0.0", "1.2.3", "1.2.3-rc.1", "1.2.3+b.01", "1.0.0-0a.-"] {
            assert!(is_semver(good), "{good}");
        }
        for bad in ["", "1", "1.2", "01.2.3", "1.2.3-", "1.2.3-01", "1.2.3+", "v1.2.3", "1.2.3-é"] {
            assert!(!is_semver(bad), "{bad}");
        }
    }
}
