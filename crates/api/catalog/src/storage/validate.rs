//! Validation of the kinds of `storage.k8s.io`.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use crate::at::At;
use crate::check::{self, resources};
use crate::core::{validate_driver_name, validate_inline_volume};

/// The limits on the number and the total size of a class's parameters.
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_BYTES: usize = 256 * 1024;
const MAX_NODE_ID_BYTES: usize = 256;
const MIN_TOKEN_LIFETIME_SECONDS: i64 = 600;
const MAX_TOKEN_LIFETIME_SECONDS: i64 = 1 << 32;
/// The minimum of `nodeAllocatableUpdatePeriodSeconds`.
const MIN_UPDATE_PERIOD_SECONDS: i64 = 10;

pub(super) fn immutable_fields(new: &Value, old: &Value, fields: &[&str], errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    for field in fields {
        if !check::equal_unless_sent_empty(new.get(field).value(), old.get(field).value()) {
            new.get(field).forbidden(errors, &format!("updates to {field} are forbidden."));
        }
    }
}

/// Follows upstream's `ValidateStorageClass`.
pub(super) fn class(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    validate_provisioner(&root.get("provisioner"), errors);
    validate_parameters(&root.get("parameters"), errors);

    let policy = root.get("reclaimPolicy");
    if !policy.is_empty() {
        check::supported(&policy, &["Delete", "Retain"], errors);
    }
    check::supported(&root.get("volumeBindingMode"), &["Immediate", "WaitForFirstConsumer"], errors);

    // Upstream counts an empty term as a duplicate.
    let mut terms = BTreeSet::from([BTreeMap::new()]);
    for term in root.get("allowedTopologies").items() {
        let expressions = term.get("matchLabelExpressions");
        let requirements = validate_topology_term(&expressions, errors);
        if !terms.insert(requirements) {
            expressions.duplicate_as(errors, "");
        }
    }
}

pub(super) fn class_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
        if !check::equal_ignoring_empty(new.get(field).value(), old.get(field).value()) {
            new.get(field).invalid(errors, check::IMMUTABLE);
        }
    }
}

fn validate_provisioner(provisioner: &At, errors: &mut Errors) {
    if provisioner.must_be_set(errors) {
        let name = provisioner.text().to_lowercase();
        for message in names::is_qualified_name(&name) {
            provisioner.invalid_as(errors, name.as_str(), message);
        }
    }
}

fn validate_parameters(parameters: &At, errors: &mut Errors) {
    if parameters.len_of_map() > MAX_PARAMETERS {
        return parameters.too_long(errors, MAX_PARAMETERS);
    }

    let mut size = 0;
    for (key, value) in parameters.entries() {
        if key.is_empty() {
            parameters.invalid_as(errors, key, "field can not be empty.");
        }
        size += key.len() + value.text().len();
    }
    if size > MAX_PARAMETERS_BYTES {
        parameters.too_long(errors, MAX_PARAMETERS_BYTES);
    }
}

/// Returns the keys and values of the term, for finding duplicates.
fn validate_topology_term<'v>(
    expressions: &At<'_, 'v>,
    errors: &mut Errors,
) -> BTreeMap<&'v str, BTreeSet<&'v str>> {
    let mut term = BTreeMap::new();
    for expression in expressions.items() {
        let key = expression.get("key");
        let values = expression.get("values");
        values.must_be_set(errors);

        let mut seen = BTreeSet::new();
        for value in values.items() {
            if !seen.insert(value.text()) {
                value.duplicate(errors);
            }
        }

        key.all_invalid(errors, names::is_qualified_name(key.text()));
        if term.insert(key.text(), seen).is_some() {
            key.duplicate(errors);
        }
    }
    term
}

/// Follows upstream's `validateCSIDriverSpec`.
pub(super) fn driver(driver: &Value, errors: &mut Errors) {
    let root = At::root(driver);
    let spec = root.get("spec");
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    check::one_of(&spec.get("fsGroupPolicy"), &policies, errors);

    let mut audiences = BTreeSet::new();
    for request in spec.get("tokenRequests").items() {
        let audience = request.get("audience");
        let lifetime = request.get("expirationSeconds");
        if !audiences.insert(audience.text()) {
            audience.duplicate_as(errors, audience.text());
            continue;
        }
        match lifetime.int() {
            Some(seconds) if seconds < MIN_TOKEN_LIFETIME_SECONDS => {
                lifetime.invalid(errors, "may not specify a duration less than 10 minutes");
            }
            Some(seconds) if seconds > MAX_TOKEN_LIFETIME_SECONDS => {
                lifetime.invalid(errors, "may not specify a duration larger than 2^32 seconds");
            }
            _ => {}
        }
    }

    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && spec.get("tokenRequests").is_empty() {
        in_secrets.invalid(errors, "serviceAccountTokenInSecrets is set but no tokenRequests are specified");
    }

    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.texts().filter(|mode| !["Persistent", "Ephemeral"].contains(mode)) {
        modes.not_supported_as(errors, mode, &["Persistent", "Ephemeral"]);
    }

    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < MIN_UPDATE_PERIOD_SECONDS) {
        period.invalid(errors, "must be greater than or equal to 10 seconds");
    }
}

pub(super) fn driver_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");

    // Upstream's `ValidateCSIDriverUpdate` misspells the field in the error's path.
    let attach = spec.get("attachRequired");
    if attach.flag() != old_spec.get("attachRequired").flag() {
        spec.get("attachedRequired").invalid_as(errors, attach.flag(), check::IMMUTABLE);
    }
    check::immutable(&spec.get("volumeLifecycleModes"), &old_spec.get("volumeLifecycleModes"), errors);
}

/// Follows upstream's `validateCSINodeDriver`.
pub(super) fn node(node: &Value, errors: &mut Errors) {
    let root = At::root(node);
    let spec = root.get("spec");
    let mut seen = BTreeSet::new();
    for driver in spec.get("drivers").items() {
        let name = driver.get("name");
        let id = driver.get("nodeID");
        validate_driver_name(&name, errors);
        id.must_be_set(errors);
        if id.text().len() > MAX_NODE_ID_BYTES {
            id.invalid(errors, format!("must be {MAX_NODE_ID_BYTES} characters or less"));
        }

        let allocatable = driver.get("allocatable");
        check::not_negative(&allocatable.get("count"), errors);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }

        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").texts() {
            if key.is_empty() {
                driver.required(errors, "");
            }
            if !keys.insert(key) {
                driver.duplicate_as(errors, key);
            }
            for message in names::is_qualified_name(key) {
                driver.invalid_as(errors, key, message);
            }
        }
    }
}

/// Only the allocatable count of a registered driver may change.
pub(super) fn node_update(new: &Value, old: &Value, errors: &mut Errors) {
    let drivers = At::named("spec.drivers", &new["spec"]["drivers"]);
    let old_drivers = At::named("spec.drivers", &old["spec"]["drivers"]);
    let old_positions = old_drivers.positions_by_name();

    for driver in drivers.items() {
        let Some(&position) = old_positions.get(driver.get("name").text()) else { continue };
        let old_driver = old_drivers.index(position);
        let changed =
            |field| !check::equal_ignoring_empty(driver.get(field).value(), old_driver.get(field).value());
        if changed("nodeID") || changed("topologyKeys") {
            drivers.invalid_as(errors, driver.value().cloned(), check::IMMUTABLE);
        }
    }
}

pub(super) fn capacity(capacity: &Value, errors: &mut Errors) {
    let root = At::root(capacity);
    check::label_selector(&root.get("nodeTopology"), errors);
    let class = root.get("storageClassName");
    let amount = root.get("capacity");
    class.all_invalid(errors, names::is_dns1123_subdomain(class.text()));
    if amount.is_set() {
        resources::validate_quantity(&amount, "storage", errors);
    }
}

pub(super) fn capacity_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    for field in ["nodeTopology", "storageClassName"] {
        check::immutable(&new.get(field), &old.get(field), errors);
    }
}

/// Follows upstream's `validateVolumeAttachmentSpec`.
pub(super) fn attachment(attachment: &Value, errors: &mut Errors) {
    const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";

    let root = At::root(attachment);
    let spec = root.get("spec");
    validate_driver_name(&spec.get("attacher"), errors);

    let source = spec.get("source");
    let inline = source.get("inlineVolumeSpec");
    let volume_name = source.get("persistentVolumeName");
    match (inline.is_set(), volume_name.is_set()) {
        (false, false) => source.required(errors, ONE_SOURCE),
        (true, true) => source.forbidden(errors, ONE_SOURCE),
        (false, true) if volume_name.is_empty() => {
            volume_name.required(errors, "must specify non empty persistentVolumeName");
        }
        (false, true) => {}
        (true, false) => validate_inline_volume(&inline, errors),
    }
    check::name_if_set(&volume_name, names::is_dns1123_subdomain, errors);

    let node = spec.get("nodeName");
    node.all_invalid(errors, names::is_dns1123_subdomain(node.text()));
}

pub(super) fn attachment_status(new: &Value, _: &Value, errors: &mut Errors) {
    const MAX_METADATA_BYTES: usize = 256 << 10;
    const MAX_MESSAGE_BYTES: usize = 1 << 10;

    let status = At::named("status", &new["status"]);
    let metadata = status.get("attachmentMetadata");
    let metadata_bytes: usize = metadata.entries().map(|(key, value)| key.len() + value.text().len()).sum();
    if metadata_bytes > MAX_METADATA_BYTES {
        metadata.too_long(errors, MAX_METADATA_BYTES);
    }

    for field in ["attachError", "detachError"] {
        let error = status.get(field);
        if error.get("message").text().len() > MAX_MESSAGE_BYTES {
            // The message of upstream's `validateVolumeError` has the limit of the metadata.
            error.get("message").too_long(errors, MAX_METADATA_BYTES);
        }
        let code = error.get("errorCode");
        if code.int().is_some_and(|code| code < 0) {
            code.invalid(errors, names::inclusive_range(0, i64::from(i32::MAX)));
        }
    }
}

pub(super) fn attachment_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    check::immutable(&new.get("spec"), &old.get("spec"), errors);
}

pub(super) fn attributes_class(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    validate_provisioner(&root.get("driverName"), errors);
    let parameters = root.get("parameters");
    validate_parameters(&parameters, errors);
    if parameters.is_empty() {
        parameters.required(errors, "must contain at least one key/value pair");
    }
}
