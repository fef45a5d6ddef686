//! Nodes: validation and table columns.

use std::collections::BTreeSet;

use api_machinery::field::{ErrorKind, Errors, FieldError, Path};
use api_machinery::names;
use api_machinery::resource::{Cell, Column, DerivedFields};
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::check::{self, embedded_json, resources};
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{get, remove, round_resources, set, set_if_absent, text};
use crate::print::NONE;

pub(crate) fn table() -> Vec<Column> {
    let info = |field: &'static str| Cell::Path(format!(".status.nodeInfo.{field}").into());
    columns_reading(
        &[
            "metadata.labels",
            "spec.unschedulable",
            "status.addresses",
            "status.conditions.status",
            "status.conditions.type",
            "status.nodeInfo",
        ],
        &[
            column("Status", "string", computed(state_cell)),
            column("Roles", "string", computed(roles_cell)),
            column("Age", "string", Cell::Age),
            column("Version", "string", info("kubeletVersion")),
            wide_column("Internal-IP", "string", computed(|node, _| address_cell(node, "InternalIP"))),
            wide_column("External-IP", "string", computed(|node, _| address_cell(node, "ExternalIP"))),
            wide_column("OS-Image", "string", computed(|node, _| node_info_cell(node, "osImage"))),
            wide_column(
                "Kernel-Version",
                "string",
                computed(|node, _| node_info_cell(node, "kernelVersion")),
            ),
            wide_column(
                "Container-Runtime",
                "string",
                computed(|node, _| node_info_cell(node, "containerRuntimeVersion")),
            ),
        ],
    )
}

fn node_info_cell(node: &Value, field: &str) -> Value {
    match text(&node["status"]["nodeInfo"], field) {
        "" => Value::from("<unknown>"),
        text => Value::from(text),
    }
}

fn state_cell(node: &Value, _: Timestamp) -> Value {
    let conditions = node["status"]["conditions"].array_or_empty().iter();
    let mut states: Vec<&str> = conditions
        .filter(|condition| text(condition, "type") == "Ready")
        .map(|condition| if text(condition, "status") == "True" { "Ready" } else { "NotReady" })
        .collect();
    if states.is_empty() {
        states.push("Unknown");
    }
    if node["spec"]["unschedulable"] == true {
        states.push("SchedulingDisabled");
    }
    Value::from(states.join(","))
}

fn roles_cell(node: &Value, _: Timestamp) -> Value {
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    let roles: BTreeSet<&str> = labels
        .filter_map(|(key, value)| match key.as_str() {
            "kubernetes.io/role" => value.as_str(),
            key => key.strip_prefix("node-role.kubernetes.io/"),
        })
        .filter(|role| !role.is_empty())
        .collect_btree();
    crate::print::joined(roles.into_iter())
}

fn address_cell(node: &Value, kind: &str) -> Value {
    let mut addresses = node["status"]["addresses"].array_or_empty().iter();
    let found = addresses.find(|a| text(a, "type") == kind);
    Value::from(found.map(|a| text(a, "address")).unwrap_or(NONE))
}

/// `allocatable` defaults to `capacity`.
pub(crate) fn default(node: &mut Value) {
    if let Some(spec) = node.get_mut("spec").filter(|spec| spec.is_object()) {
        sync_pod_cidrs(spec);
    }

    let Some(status) = node.get_mut("status") else { return };
    round_resources(status, &["capacity", "allocatable"]);
    if let Some(capacity) = get(status, "capacity").cloned() {
        set_if_absent(status, "allocatable", capacity);
    }
}

/// `podCIDR` is the first of `podCIDRs`, and wins where they differ.
fn sync_pod_cidrs(spec: &mut Value) {
    let first = spec["podCIDRs"][0].str_or_empty().to_owned();
    match text(spec, "podCIDR").to_owned() {
        range if range == first => {}
        range if range.is_empty() => set(spec, "podCIDR", first),
        range => set(spec, "podCIDRs", vec![range]),
    }
}

/// Drops the fields of dynamic kubelet configuration, a removed feature. It causes no warnings.
fn drop_dynamic_config(node: &mut Value) -> Vec<String> {
    drop_unused_config(node, &Value::Null);
    Vec::new()
}

/// Stored data: a node that has one of these fields may keep it.
fn drop_unused_config(node: &mut Value, old: &Value) {
    for (part, field) in [("spec", "configSource"), ("status", "config")] {
        if old[part][field].is_null()
            && let Some(part) = node.get_mut(part)
        {
            remove(part, field);
        }
    }
}

/// As upstream, the fields are dropped after their manager is recorded and NodeRestriction has seen them.
pub(crate) const DERIVED: DerivedFields =
    DerivedFields { on_create: drop_dynamic_config, on_update: |new, old, _| drop_unused_config(new, old) };

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Follows upstream's `ValidateNode`.
pub(crate) fn validate(node: &Value, errors: &mut Errors) {
    let root = At::root(node);
    let spec = root.get("spec");
    let metadata = root.get("metadata");

    validate_annotations(&metadata.get("annotations"), errors);
    // Upstream reports the errors of taints at `metadata.taints`.
    validate_taints(&metadata.child_with_value("taints", spec.get("taints").value()), errors);
    validate_pod_cidrs(&spec.get("podCIDRs"), errors);

    validate_status(&root.get("status"), errors);
    validate_declared_features(&root.get("status").get("declaredFeatures"), errors);
    let swap = metadata.child_with_value("nodeSwapStatus", node.pointer("/status/nodeInfo/swap"));
    if swap.get("capacity").int().is_some_and(|bytes| bytes <= 0) {
        swap.get("capacity").invalid(errors, "must be greater than zero");
    }
}

fn validate_pod_cidrs(cidrs: &At, errors: &mut Errors) {
    for cidr in cidrs.items() {
        check::cidr(&cidr, errors);
    }

    let networks = || cidrs.texts().filter_map(check::parse_cidr);
    let is_dual_stack = cidrs.len() == 2
        && networks().any(|net| net.addr().is_ipv4())
        && networks().any(|net| net.addr().is_ipv6());
    if cidrs.len() > 1 && !is_dual_stack {
        cidrs.invalid(errors, "may specify no more than one CIDR for each IP family");
    }
}

fn validate_declared_features(features: &At, errors: &mut Errors) {
    let is_segment = |segment: &str| {
        segment.starts_with(|first: char| first.is_ascii_alphabetic())
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };

    let mut previous = None;
    for feature in features.items() {
        let name = feature.text();
        if previous == Some(name) {
            feature.duplicate(errors);
        } else if previous > Some(name) {
            feature.invalid(errors, "list must be sorted alphabetically");
        }
        previous = Some(name);

        let problem = if name.len() > 253 {
            "must be no more than 253 characters"
        } else if !name.starts_with(|first: char| first.is_ascii_uppercase())
            || !name.split('/').all(is_segment)
        {
            "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or \
             MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
        } else {
            continue;
        };
        feature.invalid(errors, format!("invalid feature name {name:?}: {problem}"));
    }
}

/// Two obsolete annotations that hold JSON. They have no effect, but must be well-formed.
fn validate_annotations(annotations: &At, errors: &mut Errors) {
    const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
    const TAINT_FIELDS: &[(&str, &str)] =
        &[("Key", "string"), ("Value", "string"), ("Effect", "core.TaintEffect")];
    const AVOID_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";

    let annotation = annotations.get(TAINTS);
    if !annotation.is_empty() {
        match embedded_json::decode_struct_list(annotation.text(), "Taint", TAINT_FIELDS) {
            Ok(list) => validate_taints(&At::named(&annotation.path(), &list), errors),
            Err(error) => annotations.invalid_as(errors, TAINTS, error.to_string()),
        }
    }

    let annotation = annotations.get(AVOID_PODS);
    if !annotation.is_empty() {
        match embedded_json::decode_object(annotation.text().as_bytes(), "v1.AvoidPods") {
            Ok(avoided) => {
                validate_avoided_pods(&At::named(&annotation.path(), &avoided["preferAvoidPods"]), errors)
            }
            Err(error) => annotations.get("AvoidPods").invalid_as(errors, AVOID_PODS, error.to_string()),
        }
    }
}

/// Each entry names a controller. The paths have upstream's Go names.
fn validate_avoided_pods(entries: &At, errors: &mut Errors) {
    for entry in entries.items() {
        let signature = entry.child_with_value("PodSignature", entry.get("podSignature").value());
        let owner = signature.child_with_value("PodController", signature.get("podController").value());
        if !owner.is_set() {
            signature.required(errors, "");
        } else if !owner.get("controller").flag() {
            owner.get("Controller").invalid_as(errors, false, "must point to a controller");
        }
    }
}

fn validate_taints(taints: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        let key = taint.get("key");
        let value = taint.get("value");
        key.all_invalid(errors, names::is_qualified_name(key.text()));
        let messages = names::is_valid_label_value(value.text());
        if !messages.is_empty() {
            value.invalid(errors, messages.join(";"));
        }

        check::required_one_of(&taint.get("effect"), &EFFECTS, errors);
        if !seen.insert((key.text(), taint.get("effect").text())) {
            let detail = "taints must be unique by key and effect pair";
            errors.push(FieldError::new(
                ErrorKind::Duplicate,
                &Path::new(&taint.path()),
                taint.value(),
                detail,
            ));
        }
    }
}

/// Upstream's `ValidateNodeResources` writes the path of an entry as `capacity.cpu`, not `capacity[cpu]`.
fn validate_status(status: &At, errors: &mut Errors) {
    for list in ["capacity", "allocatable"] {
        let list = status.get(list);
        for (name, quantity) in list.entries() {
            resources::validate_quantity(&list.child_with_value(name, quantity.value()), name, errors);
        }
    }
}

/// Follows upstream's `ValidateNodeUpdate`.
pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");

    for (field, shown_name) in [("podCIDRs", "podCIDR"), ("providerID", "providerID")] {
        let value = spec.get(field);
        let old_value = old_spec.get(field);
        if !old_value.is_empty() && !check::equal_ignoring_empty(value.value(), old_value.value()) {
            value.forbidden(
                errors,
                &format!("node updates may not change {shown_name} except from \"\" to valid"),
            );
        }
    }

    if spec.get("externalID").text() != old_spec.get("externalID").text() {
        spec.get("externalID").forbidden(errors, "may not be updated");
    }
}

pub(crate) fn validate_status_update(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    validate_annotations(&root.get("metadata").get("annotations"), errors);

    let status = root.get("status");
    validate_status(&status, errors);
    validate_declared_features(&status.get("declaredFeatures"), errors);

    let mut seen = BTreeSet::new();
    for address in status.get("addresses").items() {
        if !seen.insert((address.get("type").text(), address.get("address").text())) {
            address.duplicate(errors);
        }
    }
}
