//! Validation of ResourceClaims, ResourceClaimTemplates and DeviceClasses.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::meta;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::selector::selectors;
use super::shared::{
    MAX_CONFIGURATIONS, MAX_REQUESTS, binding_conditions, configuration, each, each_once, fully_qualified,
    label, pool_name, raw, toleration,
};
use crate::at::At;
use crate::check;
use crate::check::resources::is_extended;
use crate::core::driver_name;
use crate::core::pod::scheduling::node_selector;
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

pub(super) fn claim_spec(claim: &Value, e: &mut Errors) {
    let root = At::root(claim);
    let spec = root.get("spec");
    devices(&spec.get("devices"), e);
}

/// The spec of claims and claim templates is immutable.
pub(super) fn fixed_spec(new: &Value, old: &Value, e: &mut Errors) {
    check::immutable(&At::root(new).get("spec"), &At::root(old).get("spec"), e);
}

pub(super) fn template_spec(template: &Value, e: &mut Errors) {
    let root = At::root(template);
    let spec = root.get("spec");
    check::template_metadata(&spec.get("metadata"), e);
    let inner = spec.get("spec");
    devices(&inner.get("devices"), e);
}

pub(super) fn new_class(class: &Value, e: &mut Errors) {
    class_spec(class, None, e);
}

pub(super) fn class_update(new: &Value, old: &Value, e: &mut Errors) {
    class_spec(new, Some(old), e);
}

/// Unchanged fields are not validated again, since a later release may be stricter.
fn class_spec(class: &Value, old: Option<&Value>, e: &mut Errors) {
    let root = At::root(class);
    let spec = root.get("spec");
    let changed = |at: &At, field: &str| old.is_none_or(|old| at.value() != old["spec"].get(field));
    let all = spec.get("selectors");
    let config = spec.get("config");
    if changed(&all, "selectors") {
        selectors(&all, e);
    }
    if changed(&config, "config") {
        each(&config, MAX_CONFIGURATIONS, e, configuration);
    }
    let name = spec.get("extendedResourceName");
    if name.is_set() && !is_extended(name.text()) {
        name.invalid(e, "must be a valid extended resource name");
    }
}

/// The names of requests, each with those of its subrequests.
type RequestNames<'v> = BTreeMap<&'v str, BTreeSet<&'v str>>;

fn names_of<'v>(devices: &At<'_, 'v>) -> RequestNames<'v> {
    let mut names = RequestNames::new();
    for request in devices.get("requests").array() {
        let alternatives = request["firstAvailable"].as_array().into_iter().flatten();
        let alternatives = alternatives.map(|alternative| text(alternative, "name"));
        names.insert(text(request, "name"), alternatives.collect_btree());
    }
    names
}

fn devices(devices: &At, e: &mut Errors) {
    let names = names_of(devices);
    each_once(&devices.get("requests"), MAX_REQUESTS, "name", e, request);
    each(&devices.get("constraints"), MAX_CONSTRAINTS, e, |constraint, e| {
        references(&constraint.get("requests"), &names, e);
        let same = constraint.get("matchAttribute");
        let distinct = constraint.get("distinctAttribute");
        match (same.is_set(), distinct.is_set()) {
            (true, _) => fully_qualified(&same, e),
            (false, true) => fully_qualified(&distinct, e),
            (false, false) => constraint.required(
                e,
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set",
            ),
        }
    });
    each(&devices.get("config"), MAX_CONFIGURATIONS, e, |config, e| {
        references(&config.get("requests"), &names, e);
        configuration(config, e);
    });
}

fn request(request: &At, e: &mut Errors) {
    label(&request.get("name"), e);
    let exactly = request.get("exactly");
    let alternatives = request.get("firstAvailable");
    each_once(&alternatives, MAX_ALTERNATIVES, "name", e, |alternative, e| {
        label(&alternative.get("name"), e);
        demand(alternative, e);
    });
    if exactly.is_set() {
        demand(&exactly, e);
    }
    match (exactly.is_set(), !alternatives.is_empty()) {
        (false, false) => request.required(e, ONE_OF),
        (true, true) => request.invalid_as(e, Value::Null, format!("{ONE_OF}, but multiple fields are set")),
        _ => {}
    }
}

/// The device class, selectors and count of a request.
fn demand(demand: &At, e: &mut Errors) {
    check::required_name(&demand.get("deviceClassName"), check::table::SUBDOMAIN, e);
    selectors(&demand.get("selectors"), e);
    let mode = demand.get("allocationMode");
    let count = demand.get("count");
    let number = count.int().unwrap_or(0);
    match mode.text() {
        "All" if number != 0 => count.invalid(e, "must not be specified when allocationMode is 'All'"),
        "All" => {}
        "ExactCount" if number <= 0 => count.invalid_as(e, number, "must be greater than zero"),
        "ExactCount" => {}
        _ => mode.not_supported(e, &["All", "ExactCount"]),
    }
    each(&demand.get("tolerations"), MAX_TOLERATIONS, e, toleration);
}

fn references(list: &At, names: &RequestNames, e: &mut Errors) {
    each_once(list, MAX_REQUESTS, "", e, |name, e| reference(name, names, e));
}

/// `request` or `request/subrequest`.
fn reference(name: &At, names: &RequestNames, e: &mut Errors) {
    let parts: Vec<&str> = name.text().split('/').collect();
    if parts.len() <= 2 {
        for part in &parts {
            for message in api_machinery::names::is_dns1123_label(part) {
                name.invalid_as(e, *part, message);
            }
        }
    }
    let known = match parts[..] {
        [request] => names.contains_key(request),
        [request, alternative] => names.get(request).is_some_and(|all| all.contains(alternative)),
        _ => false,
    };
    if !known {
        name.invalid_text(e, NO_SUCH_REQUEST);
    }
}

/// The key of an allocated device.
type DeviceKey<'v> = [&'v str; 4];

fn identity(device: &Value) -> DeviceKey<'_> {
    ["driver", "pool", "device", "shareID"].map(|field| text(device, field))
}

fn shown_key([driver, pool, device, share]: DeviceKey<'_>) -> Value {
    json!({"driver": driver, "pool": pool, "device": device, "shareID": share})
}

fn allocated_devices(claim: &Value) -> BTreeSet<DeviceKey<'_>> {
    items(&claim["status"]["allocation"]["devices"], "results").map(identity).collect_btree()
}

/// Drops the status of the devices that this update deallocates: the deallocating client need not know that field.
pub(super) fn prepare_status(new: &mut Value, old: &Value) {
    keep_spec_and_metadata(new, old);
    let before = allocated_devices(old);
    let after = allocated_devices(new);
    let is_kept = |device: &&Value| !before.contains(&identity(device)) || after.contains(&identity(device));
    let kept: Vec<Value> = items(&new["status"], "devices").filter(is_kept).cloned().collect();
    if let Some(devices) = new.pointer_mut("/status/devices") {
        *devices = kept.into();
    }
}

pub(super) fn claim_status(new: &Value, old: &Value, e: &mut Errors) {
    let (root, before) = (At::root(new), At::root(old));
    let spec = root.get("spec");
    let status = root.get("status");
    let was = before.get("status");
    let names = names_of(&spec.get("devices"));
    let users = status.get("reservedFor");
    let allocation = status.get("allocation");
    each_once(&users, MAX_CONSUMERS, "uid", e, |user, e| {
        for field in ["resource", "name", "uid"] {
            user.get(field).must_be_set(e);
        }
    });
    let allocated = allocated_devices(new);
    let mut seen = BTreeSet::new();
    for device in status.get("devices").items() {
        device_status(&device, &allocated, e);
        if let Some(key) = device.value().map(identity).filter(|key| !seen.insert(*key)) {
            device.get("deviceID").duplicate_as(e, shown_key(key));
        }
    }
    if !users.is_empty() && !allocation.is_set() {
        users.forbidden(e, "may not be specified when `allocated` is not set");
    } else if meta::deletion_timestamp(new).is_some() {
        let known = was.get("reservedFor");
        if users.array().iter().any(|user| !known.array().contains(user)) {
            users.forbidden(
                e,
                "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
            );
        }
    }
    match (allocation.is_set(), was.get("allocation").is_set()) {
        (true, true) => check::immutable(&allocation, &was.get("allocation"), e),
        (true, false) => new_allocation(&allocation, &names, e),
        _ => {}
    }
}

fn new_allocation(allocation: &At, names: &RequestNames, e: &mut Errors) {
    let devices = allocation.get("devices");
    each(&devices.get("results"), MAX_RESULTS, e, |result, e| {
        reference(&result.get("request"), names, e);
        device_name(result, e);
        binding_conditions(result, e);
    });
    each(&devices.get("config"), 2 * MAX_CONFIGURATIONS, e, |config, e| {
        check::required_one_of(&config.get("source"), &["FromClaim", "FromClass"], e);
        references(&config.get("requests"), names, e);
        configuration(config, e);
    });
    let selector = allocation.get("nodeSelector");
    if selector.is_set() {
        node_selector(&selector, e);
    }
}

fn device_name(device: &At, e: &mut Errors) {
    driver_name(&device.get("driver"), e);
    pool_name(&device.get("pool"), e);
    label(&device.get("device"), e);
    let share = device.get("shareID");
    if share.is_set() {
        share_id(&share, e);
    }
}

fn share_id(share: &At, e: &mut Errors) {
    let text = share.text();
    match text.len() {
        _ if is_uid(text) => {}
        36 if !is_uid(&text.to_lowercase()) => share.invalid(e, "error validating uid: invalid UUID format"),
        // Other notations: without dashes, in capitals, in braces and as a URN.
        32 | 36 | 38 | 45 => share.invalid(e, NOT_A_UID),
        length => share.invalid(e, format!("error validating uid: invalid UUID length: {length}")),
    }
}

fn is_uid(text: &str) -> bool {
    let dash = |place| matches!(place, 8 | 13 | 18 | 23);
    text.len() == 36
        && text.bytes().enumerate().all(|(place, byte)| match byte {
            b'-' => dash(place),
            b'0'..=b'9' | b'a'..=b'f' => !dash(place),
            _ => false,
        })
}

fn device_status(device: &At, allocated: &BTreeSet<DeviceKey>, e: &mut Errors) {
    device_name(device, e);
    let value = device.value().cloned().unwrap_or_default();
    if !allocated.contains(&identity(&value)) {
        device.invalid_as(e, shown_key(identity(&value)), "must be an allocated device in the claim");
    }
    check::conditions(&device.get("conditions"), MAX_CONDITIONS, e);
    let data = device.get("data");
    if data.is_set() {
        raw(&data, e);
    }
    let network = device.get("networkData");
    for (field, most) in
        [("interfaceName", MAX_INTERFACE_BYTES), ("hardwareAddress", MAX_HARDWARE_ADDRESS_BYTES)]
    {
        let name = network.get(field);
        if name.text().len() > most {
            name.too_long(e, most);
        }
    }
    each_once(&network.get("ips"), MAX_ADDRESSES, "", e, |address, e| {
        match check::parse_cidr(address.text()) {
            None => {
                address
                    .invalid(e, "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)");
            }
            Some(net) => {
                let canonical = net.to_string();
                if canonical != address.text() {
                    address.invalid(e, format!("must be in canonical form (\"{canonical}\")"));
                }
            }
        }
    });
}
