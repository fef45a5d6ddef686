//! Validation of ResourceSlices and DeviceTaintRules.

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use super::capacity;
use super::shared::{
    MAX_ATTRIBUTES_AND_CAPACITIES, binding_conditions, each, each_entry, each_once, label, pool_name,
    qualified, taint,
};
use crate::at::At;
use crate::check;
use crate::core::driver_name;
use crate::core::pod::scheduling::node_selector;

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
const MAX_COUNTER_NAME_BYTES: usize = 63;
const NOT_TRUE: &str = "must be either unset or set to true";
const ONE_VALUE: &str = "exactly one value must be specified";
const ONE_NODE_SELECTION: &str =
    "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
const ONE_DEVICE_NODE_SELECTION: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
const NOT_PER_DEVICE: &str = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";

pub(super) fn slice(slice: &Value, old: Option<&Value>, e: &mut Errors) {
    let root = At::root(slice);
    let spec = root.get("spec");
    let driver = spec.get("driver");
    let pool = spec.get("pool");
    let name = pool.get("name");
    driver_name(&driver, e);
    pool_name(&name, e);
    let count = pool.get("resourceSliceCount");
    let generation = pool.get("generation");
    if count.int().unwrap_or(0) <= 0 {
        count.invalid_as(e, count.int().unwrap_or(0), "must be greater than zero");
    }
    if generation.int().unwrap_or(0) < 0 {
        generation.invalid(e, "must be greater than or equal to zero");
    }
    if let Some(old) = old {
        let before = At::root(old);
        let node = spec.get("nodeName");
        let was = before.get("spec");
        check::immutable(&name, &was.get("pool").get("name"), e);
        check::immutable(&driver, &was.get("driver"), e);
        check::immutable(&node, &was.get("nodeName"), e);
    }
    placement(&spec, e);
    let devices = spec.get("devices");
    let counters = spec.get("sharedCounters");
    if devices.is_set() && counters.is_set() {
        spec.invalid_as(e, "", "only one of `sharedCounters` or `devices` is allowed");
    }
    let used =
        |field| devices.array().iter().any(|d| d[field].as_array().is_some_and(|list| !list.is_empty()));
    let most = if used("taints") || used("consumesCounters") { MAX_ADVANCED_DEVICES } else { MAX_DEVICES };
    let per_device = spec.get("perDeviceNodeSelection").flag();
    let known = old.and_then(|old| old["spec"]["devices"].as_array());
    each_once(&devices, most, "name", e, |one, e| {
        let was = known.into_iter().flatten().find(|was| was["name"] == one.get("name").text());
        device(one, was, per_device, e);
    });
    each_once(&counters, MAX_COUNTER_SETS, "name", e, |set, e| {
        check::required_name(&set.get("name"), names::is_dns1123_label, e);
        counters_of(set, e);
    });
}

/// The nodes that a slice's devices are on: one, some, all, or per device.
fn placement(spec: &At, e: &mut Errors) {
    let flags = [("allNodes", "`allNodes`"), ("perDeviceNodeSelection", "`perDeviceNodeSelection`")];
    let said = places(spec, "must be either unset or set to a non-empty string", &flags, e);
    let selector = spec.get("nodeSelector");
    let terms = selector.get("nodeSelectorTerms");
    if selector.is_set() && terms.len() != 1 {
        terms.invalid(e, "must have exactly one node selector term");
    }
    match said.len() {
        0 => spec.required(e, ONE_NODE_SELECTION),
        1 => {}
        _ => spec.invalid_as(
            e,
            format!("{{{}}}", said.join(", ")),
            format!("{ONE_NODE_SELECTION}, but multiple fields are set"),
        ),
    }
}

/// The node selection fields, as upstream spells them.
fn places(at: &At, blank: &str, flags: &[(&'static str, &'static str)], e: &mut Errors) -> Vec<&'static str> {
    let mut said = Vec::new();
    let node = at.get("nodeName");
    let selector = at.get("nodeSelector");
    if node.is_set() && node.is_empty() {
        node.invalid(e, blank);
    } else if node.is_set() {
        said.push("`nodeName`");
        check::name(&node, names::is_dns1123_subdomain, e);
    }
    if selector.is_set() {
        said.push("`nodeSelector`");
        node_selector(&selector, e);
    }
    for (field, word) in flags {
        let flag = at.get(field);
        match flag.value() {
            Some(Value::Bool(true)) => said.push(word),
            Some(_) => flag.invalid(e, NOT_TRUE),
            None => {}
        }
    }
    said
}

fn device(device: &At, old: Option<&Value>, per_device: bool, e: &mut Errors) {
    label(&device.get("name"), e);
    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let named = attributes.len_of_map() + capacity.len_of_map();
    if named > MAX_ATTRIBUTES_AND_CAPACITIES {
        let detail = format!(
            "the total number of attributes and capacities must not exceed {MAX_ATTRIBUTES_AND_CAPACITIES}"
        );
        device.invalid_as(e, named, detail);
    }
    each_entry(&attributes, MAX_QUALIFIED_NAME_BYTES, e, &|name, value, e| {
        qualified(value, name, e);
        attribute(value, e);
    });
    let changed = |at: &At, field: &str| old.is_none_or(|old| !check::same(at.value(), old.get(field)));
    let shared = device.get("allowMultipleAllocations");
    if changed(&capacity, "capacity") || changed(&shared, "allowMultipleAllocations") {
        each_entry(&capacity, MAX_QUALIFIED_NAME_BYTES, e, &|name, one, e| {
            qualified(one, name, e);
            if shared.flag() {
                capacity::policy(one, e);
            } else if one.get("requestPolicy").is_set() {
                one.get("requestPolicy").forbidden(e, "allowMultipleAllocations must be true");
            }
        });
    }
    let taints = device.get("taints");
    if changed(&taints, "taints") {
        each(&taints, MAX_TAINTS, e, taint);
    }
    each_once(&device.get("consumesCounters"), MAX_CONSUMPTIONS, "counterSet", e, |set, e| {
        set.get("counterSet").must_be_set(e);
        counters_of(set, e);
    });
    device_placement(device, per_device, e);
    binding_conditions(device, e);
}

fn device_placement(device: &At, per_device: bool, e: &mut Errors) {
    if !per_device {
        if ["nodeName", "nodeSelector", "allNodes"].iter().any(|field| device.get(field).is_set()) {
            device.invalid_as(e, Value::Null, NOT_PER_DEVICE);
        }
        return;
    }
    let said = places(device, "must not be empty", &[("allNodes", "`allNodes`")], e);
    match said.len() {
        0 => device.required(e, ONE_DEVICE_NODE_SELECTION),
        1 => {}
        _ => device.invalid_as(e, format!("{{{}}}", said.join(", ")), ONE_DEVICE_NODE_SELECTION),
    }
}

fn attribute(attribute: &At, e: &mut Errors) {
    let text = attribute.get("string");
    let version = attribute.get("version");
    if text.text().len() > MAX_ATTRIBUTE_BYTES {
        text.too_long(e, MAX_ATTRIBUTE_BYTES);
    }
    if version.is_set() {
        if !is_semver(version.text()) {
            version.invalid(e, "must be a string compatible with semver.org spec 2.0.0");
        }
        if version.text().len() > MAX_ATTRIBUTE_BYTES {
            version.too_long(e, MAX_ATTRIBUTE_BYTES);
        }
    }
    match attribute.len_of_map() {
        0 => attribute.required(e, ONE_VALUE),
        1 => {}
        _ => attribute.invalid(e, ONE_VALUE),
    }
}

/// `1.2.3-rc.1+build`.
fn is_semver(text: &str) -> bool {
    let (rest, build) = text.split_once('+').map_or((text, None), |(rest, build)| (rest, Some(build)));
    let (core, release) = rest.split_once('-').map_or((rest, None), |(core, release)| (core, Some(release)));
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_number = |word: &str| {
        !word.is_empty()
            && word.bytes().all(|b| b.is_ascii_digit())
            && (word == "0" || !word.starts_with('0'))
    };
    let is_release =
        |word: &str| is_word(word) && (is_number(word) || !word.bytes().all(|b| b.is_ascii_digit()));
    core.split('.').count() == 3
        && core.split('.').all(is_number)
        && release.is_none_or(|release| release.split('.').all(is_release))
        && build.is_none_or(|build| build.split('.').all(is_word))
}

/// A pool's shared counters, or a device's consumption of them.
fn counters_of(set: &At, e: &mut Errors) {
    let counters = set.get("counters");
    counters.must_be_set(e);
    if counters.len_of_map() > MAX_COUNTERS {
        counters.too_many(e, counters.len_of_map(), MAX_COUNTERS);
    }
    each_entry(&counters, MAX_COUNTER_NAME_BYTES, e, &|name, counter, e| {
        for message in names::is_dns1123_label(name) {
            counter.invalid_as(e, name, message);
        }
    });
}

pub(super) fn taint_rule(rule: &Value, e: &mut Errors) {
    let root = At::root(rule);
    let spec = root.get("spec");
    let selector = spec.get("deviceSelector");
    let driver = selector.get("driver");
    let pool = selector.get("pool");
    let device = selector.get("device");
    if driver.is_set() {
        driver_name(&driver, e);
    }
    if pool.is_set() {
        pool_name(&pool, e);
    }
    if device.is_set() {
        label(&device, e);
    }
    taint(&spec.get("taint"), e);
}

pub(super) fn taint_rule_status(new: &Value, _: &Value, e: &mut Errors) {
    let root = At::root(new);
    check::conditions(&root.get("status").get("conditions"), MAX_CONDITIONS, e);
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
