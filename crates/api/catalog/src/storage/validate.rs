//! Validation of the kinds of `storage.k8s.io`.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use crate::at::At;
use crate::check::{self, resources};
use crate::core::{driver_name, inline_volume};

/// The limits on the number and the total size of a class's parameters.
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_BYTES: usize = 256 * 1024;
const MAX_NODE_ID_BYTES: usize = 256;
/// The minimum and maximum lifetime of a token.
const TOKEN_LIFETIME_SECONDS: (i64, i64) = (600, 1 << 32);
/// The minimum of `nodeAllocatableUpdatePeriodSeconds`.
const MIN_UPDATE_PERIOD_SECONDS: i64 = 10;

pub(super) fn fixed(new: &Value, old: &Value, fields: &[&str], e: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    for field in fields {
        if !check::identical(new.get(field).value(), old.get(field).value()) {
            new.get(field).forbidden(e, &format!("updates to {field} are forbidden."));
        }
    }
}

pub(super) fn class(class: &Value, e: &mut Errors) {
    let root = At::root(class);
    provisioner(&root.get("provisioner"), e);
    parameters(&root.get("parameters"), e);
    let policy = root.get("reclaimPolicy");
    if !policy.is_empty() {
        check::supported(&policy, &["Delete", "Retain"], e);
    }
    check::supported(&root.get("volumeBindingMode"), &["Immediate", "WaitForFirstConsumer"], e);
    // Upstream counts an empty term as a duplicate.
    let mut terms = BTreeSet::from([BTreeMap::new()]);
    for term in root.get("allowedTopologies").items() {
        let expressions = term.get("matchLabelExpressions");
        let known = topology_term(&expressions, e);
        if !terms.insert(known) {
            expressions.duplicate_as(e, "");
        }
    }
}

pub(super) fn class_update(new: &Value, old: &Value, e: &mut Errors) {
    fixed(new, old, &["parameters", "provisioner", "reclaimPolicy"], e);
    let new = At::root(new);
    let old = At::root(old);
    check::immutable(&new.get("volumeBindingMode"), &old.get("volumeBindingMode"), e);
}

fn provisioner(provisioner: &At, e: &mut Errors) {
    if provisioner.must_be_set(e) {
        let name = provisioner.text().to_lowercase();
        for message in names::is_qualified_name(&name) {
            provisioner.invalid_as(e, name.as_str(), message);
        }
    }
}

fn parameters(parameters: &At, e: &mut Errors) {
    if parameters.len_of_map() > MAX_PARAMETERS {
        return parameters.too_long(e, MAX_PARAMETERS);
    }
    let mut size = 0;
    for (key, value) in parameters.entries() {
        if key.is_empty() {
            parameters.invalid_as(e, key, "field can not be empty.");
        }
        size += key.len() + value.text().len();
    }
    if size > MAX_PARAMETERS_BYTES {
        parameters.too_long(e, MAX_PARAMETERS_BYTES);
    }
}

/// The keys and values of a topology term, for finding duplicates.
fn topology_term<'v>(expressions: &At<'_, 'v>, e: &mut Errors) -> BTreeMap<&'v str, BTreeSet<&'v str>> {
    let mut term = BTreeMap::new();
    for expression in expressions.items() {
        let key = expression.get("key");
        let values = expression.get("values");
        values.must_be_set(e);
        let mut seen = BTreeSet::new();
        for value in values.items() {
            if !seen.insert(value.text()) {
                value.duplicate(e);
            }
        }
        key.all_invalid(e, names::is_qualified_name(key.text()));
        if term.insert(key.text(), seen).is_some() {
            key.duplicate(e);
        }
    }
    term
}

pub(super) fn driver(driver: &Value, e: &mut Errors) {
    let root = At::root(driver);
    let spec = root.get("spec");
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    check::one_of(&spec.get("fsGroupPolicy"), &policies, e);
    let mut audiences = BTreeSet::new();
    for request in spec.get("tokenRequests").items() {
        let audience = request.get("audience");
        let life = request.get("expirationSeconds");
        if !audiences.insert(audience.text()) {
            audience.duplicate_as(e, audience.text());
            continue;
        }
        match life.int() {
            Some(seconds) if seconds < TOKEN_LIFETIME_SECONDS.0 => {
                life.invalid(e, "may not specify a duration less than 10 minutes");
            }
            Some(seconds) if seconds > TOKEN_LIFETIME_SECONDS.1 => {
                life.invalid(e, "may not specify a duration larger than 2^32 seconds");
            }
            _ => {}
        }
    }
    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.texts().filter(|mode| !["Persistent", "Ephemeral"].contains(mode)) {
        modes.not_supported_as(e, mode, &["Persistent", "Ephemeral"]);
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < MIN_UPDATE_PERIOD_SECONDS) {
        period.invalid(e, "must be greater than or equal to 10 seconds");
    }
}

pub(super) fn driver_update(new: &Value, old: &Value, e: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let before = old.get("spec");
    // Upstream's name of the field.
    let attach = spec.get("attachRequired");
    if attach.flag() != before.get("attachRequired").flag() {
        spec.get("attachedRequired").invalid_as(e, attach.flag(), check::IMMUTABLE);
    }
    check::immutable(&spec.get("volumeLifecycleModes"), &before.get("volumeLifecycleModes"), e);
}

pub(super) fn node(node: &Value, e: &mut Errors) {
    let root = At::root(node);
    let spec = root.get("spec");
    let mut seen = BTreeSet::new();
    for driver in spec.get("drivers").items() {
        let name = driver.get("name");
        let id = driver.get("nodeID");
        driver_name(&name, e);
        id.must_be_set(e);
        if id.text().len() > MAX_NODE_ID_BYTES {
            id.invalid(e, format!("must be {MAX_NODE_ID_BYTES} characters or less"));
        }
        let allocatable = driver.get("allocatable");
        check::not_negative(&allocatable.get("count"), e);
        if !seen.insert(name.text()) {
            name.duplicate(e);
        }
        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").texts() {
            if key.is_empty() {
                driver.required(e, "");
            }
            if !keys.insert(key) {
                driver.duplicate_as(e, key);
            }
            for message in names::is_qualified_name(key) {
                driver.invalid_as(e, key, message);
            }
        }
    }
}

/// Only the allocatable count of a registered driver may change.
pub(super) fn node_update(new: &Value, old: &Value, e: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let before = old.get("spec");
    let drivers = spec.get("drivers");
    let before = before.get("drivers");
    let positions = before.positions_by_name();
    for is in drivers.items() {
        if let Some(was) = positions.get(is.get("name").text()).map(|at| before.index(*at)) {
            let same = |field| check::same(is.get(field).value(), was.get(field).value());
            if !(same("nodeID") && same("topologyKeys")) {
                drivers.invalid_as(e, is.value().cloned(), check::IMMUTABLE);
            }
        }
    }
}

pub(super) fn capacity(capacity: &Value, e: &mut Errors) {
    let root = At::root(capacity);
    check::label_selector(&root.get("nodeTopology"), e);
    let class = root.get("storageClassName");
    let amount = root.get("capacity");
    class.all_invalid(e, names::is_dns1123_subdomain(class.text()));
    if amount.is_set() {
        resources::quantity(&amount, "storage", e);
    }
}

pub(super) fn capacity_update(new: &Value, old: &Value, e: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    for field in ["nodeTopology", "storageClassName"] {
        check::immutable(&new.get(field), &old.get(field), e);
    }
}

pub(super) fn attachment(attachment: &Value, e: &mut Errors) {
    let root = At::root(attachment);
    let spec = root.get("spec");
    spec.get("attacher").must_be_set(e);
    let source = spec.get("source");
    let inline = source.get("inlineVolumeSpec");
    let named = source.get("persistentVolumeName");
    const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (inline.is_set(), named.is_set()) {
        (false, false) => source.required(e, ONE_SOURCE),
        (true, true) => source.forbidden(e, ONE_SOURCE),
        (false, true) if named.is_empty() => {
            named.required(e, "must specify non empty persistentVolumeName");
        }
        (false, true) => {}
        (true, false) => inline_volume(&inline, e),
    }
    let node = spec.get("nodeName");
    node.all_invalid(e, names::is_dns1123_subdomain(node.text()));
}

pub(super) fn attachment_status(new: &Value, _: &Value, e: &mut Errors) {
    const MAX_METADATA_BYTES: usize = 256 << 10;
    const MAX_MESSAGE_BYTES: usize = 1 << 10;
    let status = At::named("status", &new["status"]);
    let metadata = status.get("attachmentMetadata");
    if metadata.entries().map(|(key, value)| key.len() + value.text().len()).sum::<usize>()
        > MAX_METADATA_BYTES
    {
        metadata.too_long(e, MAX_METADATA_BYTES);
    }
    for field in ["attachError", "detachError"] {
        let error = status.get(field);
        if error.get("message").text().len() > MAX_MESSAGE_BYTES {
            // Upstream quotes the other limit.
            error.get("message").too_long(e, MAX_METADATA_BYTES);
        }
        let code = error.get("errorCode");
        if code.int().is_some_and(|code| code < 0) {
            code.invalid(e, names::inclusive_range(0, i64::from(i32::MAX)));
        }
    }
}

/// The checks that `v1` added to those of the beta versions.
pub(super) fn new_attachment(attachment: &Value, e: &mut Errors) {
    let root = At::root(attachment);
    let spec = root.get("spec");
    driver_name(&spec.get("attacher"), e);
    let source = spec.get("source");
    let named = source.get("persistentVolumeName");
    if named.is_set() {
        named.all_invalid(e, names::is_dns1123_subdomain(named.text()));
    }
}

pub(super) fn attachment_update(new: &Value, old: &Value, e: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    check::immutable(&new.get("spec"), &old.get("spec"), e);
}

pub(super) fn attributes_class(class: &Value, e: &mut Errors) {
    let root = At::root(class);
    provisioner(&root.get("driverName"), e);
    let all = root.get("parameters");
    parameters(&all, e);
    if all.is_empty() {
        all.required(e, "must contain at least one key/value pair");
    }
}
