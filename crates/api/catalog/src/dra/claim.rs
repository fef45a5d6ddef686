//! Validation of ResourceClaims, ResourceClaimTemplates and DeviceClasses.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::meta;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::selector::validate_selectors;
use super::shared::{
    MAX_CONFIGURATIONS, MAX_REQUESTS, validate_binding_conditions, validate_configuration,
    validate_dns_label, validate_fully_qualified, validate_items, validate_opaque_data, validate_pool_name,
    validate_toleration, validate_unique_items,
};
use crate::at::At;
use crate::check;
use crate::check::resources::is_extended;
use crate::core::pod::scheduling::validate_node_selector;
use crate::core::validate_driver_name;
use crate::entry::keep_spec_and_metadata;
use crate::fill::{items, text};

const MAX_CONSTRAINTS: usize = 32;
const MAX_ALTERNATIVES: usize = 8;
const MAX_TOLERATIONS: usize = 16;
const MAX_RESULTS: usize = 32;
const MAX_CONSUMERS: usize = 256;
const MAX_CONDITIONS: usize = 8;
const MAX_ADDRESSES: usize = 16;
const MAX_INTERFACE_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;
const ONE_OF: &str = "exactly one of `exactly` or `firstAvailable` is required";
const NO_SUCH_REQUEST: &str =
    "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
const NOT_A_UID: &str = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters";

pub(super) fn validate_claim_spec(claim: &Value, errors: &mut Errors) {
    let root = At::root(claim);
    let spec = root.get("spec");
    validate_devices(&spec.get("devices"), errors);
}

/// The spec of claims and claim templates is immutable.
pub(super) fn validate_immutable_spec(new: &Value, old: &Value, errors: &mut Errors) {
    check::immutable(&At::root(new).get("spec"), &At::root(old).get("spec"), errors);
}

pub(super) fn validate_template_spec(template: &Value, errors: &mut Errors) {
    let root = At::root(template);
    let spec = root.get("spec");
    check::template_metadata(&spec.get("metadata"), errors);
    let inner = spec.get("spec");
    validate_devices(&inner.get("devices"), errors);
}

pub(super) fn validate_new_class(class: &Value, errors: &mut Errors) {
    validate_class_spec(class, None, errors);
}

pub(super) fn validate_class_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_class_spec(new, Some(old), errors);
}

/// Unchanged fields are not validated again, since a later release may be stricter.
fn validate_class_spec(class: &Value, old: Option<&Value>, errors: &mut Errors) {
    let root = At::root(class);
    let spec = root.get("spec");
    let changed = |at: &At, field: &str| old.is_none_or(|old| at.value() != old["spec"].get(field));

    let selectors = spec.get("selectors");
    let config = spec.get("config");
    if changed(&selectors, "selectors") {
        validate_selectors(&selectors, errors);
    }
    if changed(&config, "config") {
        validate_items(&config, MAX_CONFIGURATIONS, errors, validate_configuration);
    }

    let name = spec.get("extendedResourceName");
    if name.is_set() && !is_extended(name.text()) {
        name.invalid(errors, "must be a valid extended resource name");
    }
}

/// The names of requests, each with those of its subrequests.
type RequestNames<'v> = BTreeMap<&'v str, BTreeSet<&'v str>>;

fn request_names<'v>(devices: &At<'_, 'v>) -> RequestNames<'v> {
    let mut names = RequestNames::new();
    for request in devices.get("requests").array() {
        let subrequests = items(request, "firstAvailable").map(|subrequest| text(subrequest, "name"));
        names.insert(text(request, "name"), subrequests.collect_btree());
    }
    names
}

/// Follows upstream's `validateDeviceClaim`.
fn validate_devices(devices: &At, errors: &mut Errors) {
    let names = request_names(devices);
    validate_unique_items(&devices.get("requests"), MAX_REQUESTS, "name", errors, validate_request);
    validate_items(&devices.get("constraints"), MAX_CONSTRAINTS, errors, |constraint, errors| {
        validate_constraint(constraint, &names, errors);
    });
    validate_items(&devices.get("config"), MAX_CONFIGURATIONS, errors, |config, errors| {
        validate_references(&config.get("requests"), &names, errors);
        validate_configuration(config, errors);
    });
}

fn validate_constraint(constraint: &At, names: &RequestNames, errors: &mut Errors) {
    const NO_ATTRIBUTE: &str =
        "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set";

    validate_references(&constraint.get("requests"), names, errors);

    let matching = constraint.get("matchAttribute");
    let distinct = constraint.get("distinctAttribute");
    if matching.is_set() {
        validate_fully_qualified(&matching, errors);
    } else if distinct.is_set() {
        validate_fully_qualified(&distinct, errors);
    } else {
        constraint.required(errors, NO_ATTRIBUTE);
    }
}

fn validate_request(request: &At, errors: &mut Errors) {
    validate_dns_label(&request.get("name"), errors);

    let exactly = request.get("exactly");
    let subrequests = request.get("firstAvailable");
    match (exactly.is_set(), !subrequests.is_empty()) {
        (false, false) => request.required(errors, ONE_OF),
        (true, true) => {
            request.invalid_as(errors, Value::Null, format!("{ONE_OF}, but multiple fields are set"))
        }
        (true, false) => validate_device_request(&exactly, errors),
        (false, true) => {
            validate_unique_items(&subrequests, MAX_ALTERNATIVES, "name", errors, |subrequest, errors| {
                validate_dns_label(&subrequest.get("name"), errors);
                validate_device_request(subrequest, errors);
            })
        }
    }
}

/// The device class, selectors and count of a request.
fn validate_device_request(request: &At, errors: &mut Errors) {
    check::required_name(&request.get("deviceClassName"), check::table::SUBDOMAIN, errors);
    validate_selectors(&request.get("selectors"), errors);

    let mode = request.get("allocationMode");
    let count = request.get("count");
    let number = count.int().unwrap_or(0);
    match mode.text() {
        "All" if number != 0 => count.invalid(errors, "must not be specified when allocationMode is 'All'"),
        "All" => {}
        "ExactCount" if number <= 0 => count.invalid_as(errors, number, "must be greater than zero"),
        "ExactCount" => {}
        _ => mode.not_supported(errors, &["All", "ExactCount"]),
    }

    validate_items(&request.get("tolerations"), MAX_TOLERATIONS, errors, validate_toleration);
}

fn validate_references(list: &At, names: &RequestNames, errors: &mut Errors) {
    validate_unique_items(list, MAX_REQUESTS, "", errors, |name, errors| {
        validate_reference(name, names, errors)
    });
}

/// `request` or `request/subrequest`.
/// Follows upstream's `validateRequestNameRef`.
fn validate_reference(name: &At, names: &RequestNames, errors: &mut Errors) {
    let parts: Vec<&str> = name.text().split('/').collect();
    if parts.len() <= 2 {
        for part in &parts {
            for message in api_machinery::names::is_dns1123_label(part) {
                name.invalid_as(errors, *part, message);
            }
        }
    }

    let known = match parts[..] {
        [request] => names.contains_key(request),
        [request, subrequest] => names.get(request).is_some_and(|all| all.contains(subrequest)),
        _ => false,
    };
    if !known {
        name.invalid_text(errors, NO_SUCH_REQUEST);
    }
}

/// The key of an allocated device.
type DeviceKey<'v> = [&'v str; 4];

fn device_key(device: &Value) -> DeviceKey<'_> {
    ["driver", "pool", "device", "shareID"].map(|field| text(device, field))
}

fn shown_key([driver, pool, device, share]: DeviceKey<'_>) -> Value {
    json!({"driver": driver, "pool": pool, "device": device, "shareID": share})
}

fn allocated_devices(claim: &Value) -> BTreeSet<DeviceKey<'_>> {
    items(&claim["status"]["allocation"]["devices"], "results").map(device_key).collect_btree()
}

/// Drops the status of the devices that this update deallocates: the deallocating client need not know that field.
pub(super) fn prepare_status(new: &mut Value, old: &Value) {
    keep_spec_and_metadata(new, old);

    let before = allocated_devices(old);
    let after = allocated_devices(new);
    let is_kept =
        |device: &&Value| !before.contains(&device_key(device)) || after.contains(&device_key(device));
    let kept: Vec<Value> = items(&new["status"], "devices").filter(is_kept).cloned().collect();
    if let Some(devices) = new.pointer_mut("/status/devices") {
        *devices = kept.into();
    }
}

/// Follows upstream's `validateResourceClaimStatusUpdate`.
pub(super) fn validate_claim_status(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let status = root.get("status");
    let old_status = old_root.get("status");
    let names = request_names(&spec.get("devices"));

    let consumers = status.get("reservedFor");
    let allocation = status.get("allocation");
    validate_unique_items(&consumers, MAX_CONSUMERS, "uid", errors, |consumer, errors| {
        for field in ["resource", "name", "uid"] {
            consumer.get(field).must_be_set(errors);
        }
    });

    let allocated = allocated_devices(new);
    let mut seen = BTreeSet::new();
    for device in status.get("devices").items() {
        validate_device_status(&device, &allocated, errors);
        if let Some(key) = device.value().map(device_key)
            && !seen.insert(key)
        {
            device.duplicate_as(errors, shown_key(key));
        }
    }

    if !consumers.is_empty() && !allocation.is_set() {
        consumers.forbidden(errors, "may not be specified when `allocated` is not set");
    } else if meta::deletion_timestamp(new).is_some() {
        let old_consumers = old_status.get("reservedFor");
        if consumers.array().iter().any(|consumer| !old_consumers.array().contains(consumer)) {
            consumers.forbidden(
                errors,
                "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
            );
        }
    }

    match (allocation.is_set(), old_status.get("allocation").is_set()) {
        (true, true) => check::immutable(&allocation, &old_status.get("allocation"), errors),
        (true, false) => validate_new_allocation(&allocation, &names, errors),
        _ => {}
    }
}

fn validate_new_allocation(allocation: &At, names: &RequestNames, errors: &mut Errors) {
    let devices = allocation.get("devices");
    validate_items(&devices.get("results"), MAX_RESULTS, errors, |result, errors| {
        validate_reference(&result.get("request"), names, errors);
        validate_device_name(result, errors);
        validate_binding_conditions(result, errors);
    });
    validate_items(&devices.get("config"), 2 * MAX_CONFIGURATIONS, errors, |config, errors| {
        check::required_one_of(&config.get("source"), &["FromClaim", "FromClass"], errors);
        validate_references(&config.get("requests"), names, errors);
        validate_configuration(config, errors);
    });

    let selector = allocation.get("nodeSelector");
    if selector.is_set() {
        validate_node_selector(&selector, errors);
    }
}

fn validate_device_name(device: &At, errors: &mut Errors) {
    validate_driver_name(&device.get("driver"), errors);
    validate_pool_name(&device.get("pool"), errors);
    validate_dns_label(&device.get("device"), errors);
    let share = device.get("shareID");
    if share.is_set() {
        validate_share_id(&share, errors);
    }
}

fn validate_share_id(share: &At, errors: &mut Errors) {
    let text = share.text();
    if is_uid(text) {
        return;
    }

    match text.len() {
        36 if !is_uid(&text.to_lowercase()) => {
            share.invalid(errors, "error validating uid: invalid UUID format")
        }
        // Other notations: without dashes, in capitals, in braces and as a URN.
        32 | 36 | 38 | 45 => share.invalid(errors, NOT_A_UID),
        length => share.invalid(errors, format!("error validating uid: invalid UUID length: {length}")),
    }
}

fn is_uid(text: &str) -> bool {
    let is_dash_position = |index| matches!(index, 8 | 13 | 18 | 23);
    text.len() == 36
        && text.bytes().enumerate().all(|(index, byte)| match byte {
            b'-' => is_dash_position(index),
            b'0'..=b'9' | b'a'..=b'f' => !is_dash_position(index),
            _ => false,
        })
}

fn validate_device_status(device: &At, allocated: &BTreeSet<DeviceKey>, errors: &mut Errors) {
    validate_device_name(device, errors);
    let value = device.value().cloned().unwrap_or_default();
    if !allocated.contains(&device_key(&value)) {
        device.invalid_as(errors, shown_key(device_key(&value)), "must be an allocated device in the claim");
    }

    check::conditions(&device.get("conditions"), MAX_CONDITIONS, errors);
    let data = device.get("data");
    if data.is_set() {
        validate_opaque_data(&data, errors);
    }
    validate_network_data(&device.get("networkData"), errors);
}

fn validate_network_data(network: &At, errors: &mut Errors) {
    for (field, max) in
        [("interfaceName", MAX_INTERFACE_BYTES), ("hardwareAddress", MAX_HARDWARE_ADDRESS_BYTES)]
    {
        let name = network.get(field);
        if name.text().len() > max {
            name.too_long(errors, max);
        }
    }
    validate_unique_items(&network.get("ips"), MAX_ADDRESSES, "", errors, validate_interface_address);
}

fn validate_interface_address(address: &At, errors: &mut Errors) {
    let Some(net) = check::parse_cidr(address.text()) else {
        let detail = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
        return address.invalid(errors, detail);
    };

    let canonical = net.to_string();
    if canonical != address.text() {
        address.invalid(errors, format!("must be in canonical form (\"{canonical}\")"));
    }
}
