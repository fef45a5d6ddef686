//! Validation of pod updates: few fields of the spec are mutable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use api_machinery::field::Errors;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::{CollectBTree, StableSort};

use super::annotations::MIRROR;
use crate::at::At;
use crate::check;
use crate::fill::{each_mut, keep_old, remove, set, text};

const MUTABLE_FIELDS_DETAIL: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Follows upstream's `ValidatePodUpdate`.
pub(crate) fn validate(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    validate_annotations(&root, &old_root, errors);

    let spec = root.get("spec");
    let old_spec = old_root.get("spec");
    for list in ["containers", "initContainers"] {
        let current = spec.get(list);
        let previous = old_spec.get(list);
        if current.len() != previous.len() {
            return current.forbidden(errors, "pod updates may not add or remove containers");
        }
    }

    let deadline = spec.get("activeDeadlineSeconds");
    if validate_deadline(&deadline, &old_spec.get("activeDeadlineSeconds"), errors).is_break() {
        return;
    }
    validate_only_added_tolerations(&spec.get("tolerations"), &old_spec.get("tolerations"), errors);
    validate_only_removed_gates(&spec.get("schedulingGates"), &old_spec.get("schedulingGates"), errors);

    // With every permitted change undone, any remaining difference is a forbidden one.
    let mut unchanged = with_mutable_fields_reset(new, old);
    if !old_spec.get("schedulingGates").is_empty() {
        validate_gated_changes(&mut unchanged, &spec, &old_spec, errors);
    }
    if !check::equivalent(Some(&unchanged), old.get("spec")) {
        let changed = changed_fields(&unchanged, &old["spec"]);
        spec.forbidden(errors, &format!("{MUTABLE_FIELDS_DETAIL}\n{changed}"));
    }
}

/// Follows upstream's `ValidatePodSpecificAnnotationUpdates`.
pub(super) fn validate_annotations(new: &At, old: &At, errors: &mut Errors) {
    let metadata = new.get("metadata");
    let old_metadata = old.get("metadata");
    let annotations = metadata.get("annotations");
    let old_annotations = old_metadata.get("annotations");
    super::app_armor::validate_update(
        &annotations,
        &old_annotations,
        &new.get("spec"),
        &old.get("spec"),
        errors,
    );

    let mirror = annotations.key(MIRROR);
    let old_mirror = old_annotations.key(MIRROR);
    match (mirror.is_set(), old_mirror.is_set()) {
        (true, false) => mirror.forbidden(errors, "may not add mirror pod annotation"),
        (_, true) if mirror.value() != old_mirror.value() => {
            mirror.forbidden(errors, "may not remove or update mirror pod annotation");
        }
        _ => {}
    }
}

/// `activeDeadlineSeconds` may be set or lowered. An invalid number ends the validation of the update.
fn validate_deadline(new: &At, old: &At, errors: &mut Errors) -> ControlFlow<()> {
    let error_count = errors.len();
    match (new.int(), old.int()) {
        (Some(current), _) if !(0..=i64::from(i32::MAX)).contains(&current) => {
            new.invalid(errors, api_machinery::names::inclusive_range(0, i64::from(i32::MAX)));
        }
        (Some(current), Some(previous)) if current > previous => {
            new.invalid(errors, "must be less than or equal to previous value")
        }
        (None, Some(_)) => {
            new.invalid(errors, "must not update from a positive integer to nil value");
            return ControlFlow::Continue(());
        }
        _ => {}
    }

    if errors.len() > error_count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

fn validate_only_added_tolerations(new: &At, old: &At, errors: &mut Errors) {
    fn toleration_key(toleration: &Value) -> [&str; 4] {
        ["key", "operator", "value", "effect"].map(|field| text(toleration, field))
    }

    let current: BTreeSet<[&str; 4]> = new.array().iter().map(toleration_key).collect_btree();
    if !old.array().iter().all(|toleration| current.contains(&toleration_key(toleration))) {
        new.forbidden(errors, "existing toleration can not be modified except its tolerationSeconds");
    }
}

fn validate_only_removed_gates(new: &At, old: &At, errors: &mut Errors) {
    // A name that is added twice is reported at its last index.
    let last: BTreeMap<&str, usize> =
        new.array().iter().enumerate().map(|(index, gate)| (text(gate, "name"), index)).collect_btree();
    let known = old.positions_by_name();

    for (index, gate) in new.items().enumerate() {
        let name = gate.get("name").text();
        if last.get(name) == Some(&index) && !known.contains_key(name) {
            let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            gate.get("name").forbidden(errors, &detail);
        }
    }
}

/// The new spec with all mutable fields reset to their old values.
fn with_mutable_fields_reset(new: &Value, old: &Value) -> Value {
    let mut spec = new.get("spec").cloned().unwrap_or_default();
    let old_spec = old.get("spec").cloned().unwrap_or_default();

    for list in ["containers", "initContainers"] {
        let images: Vec<Value> =
            old_spec[list].array_or_empty().iter().map(|container| container["image"].clone()).collect();
        for (container, image) in each_mut(&mut spec, list).zip(images) {
            set(container, "image", image);
        }
    }

    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        keep_old(&mut spec, &old_spec, field);
    }

    let grace = "terminationGracePeriodSeconds";
    let was_negative = old_spec[grace].as_i64().is_some_and(|seconds| seconds < 0);
    if was_negative && spec[grace].as_i64() == Some(1) {
        keep_old(&mut spec, &old_spec, grace);
    }
    spec
}

/// A gated pod's scheduling directives may only be narrowed.
fn validate_gated_changes(unchanged: &mut Value, spec: &At, old_spec: &At, errors: &mut Errors) {
    let old = old_spec.value().cloned().unwrap_or_default();
    let labels = spec.get("nodeSelector");
    let old_labels = old_spec.get("nodeSelector");
    if !old_labels.entries().all(|(key, value)| labels.key(key).value() == value.value()) {
        labels.invalid(errors, "only additions to spec.nodeSelector are allowed (no mutations or deletions)");
    }
    keep_old(unchanged, &old, "nodeSelector");

    let affinity = spec.get("affinity");
    let old_affinity = old_spec.get("affinity");
    let node = affinity.get("nodeAffinity");
    let old_node = old_affinity.get("nodeAffinity");
    if check::unchanged(node.value(), old_node.value()) {
        return;
    }
    validate_narrowed_affinity(&node, &old_node, errors);

    let mut affinity = affinity.value().cloned().unwrap_or_else(|| json!({}));
    keep_old(&mut affinity, old.get("affinity").unwrap_or(&Value::Null), "nodeAffinity");
    if affinity == json!({}) && old.get("affinity").is_none() {
        remove(unchanged, "affinity");
    } else {
        set(unchanged, "affinity", affinity);
    }
}

/// Terms are ORed, so none may be added. A term's requirements are ANDed, so they may.
fn validate_narrowed_affinity(new: &At, old: &At, errors: &mut Errors) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let required = new.get(REQUIRED);
    let old_required = old.get(REQUIRED);
    let terms = required.get("nodeSelectorTerms");
    let old_terms = old_required.get("nodeSelectorTerms");

    if old_terms.is_empty() {
        return;
    }
    if terms.len() != old_terms.len() {
        return terms
            .invalid(errors, "no additions/deletions to non-empty NodeSelectorTerms list are allowed");
    }

    for (term, old_term) in terms.items().zip(old_terms.items()) {
        let lists = ["matchExpressions", "matchFields"];
        let was_empty = lists.iter().all(|list| old_term.get(list).is_empty());
        let added_only = lists.iter().all(|list| {
            let current = term.get(list);
            let previous = old_term.get(list);
            (current.is_empty() || !was_empty) && current.array().starts_with(previous.array())
        });
        if !added_only {
            term.invalid(errors, "only additions are allowed (no mutations or deletions)");
        }
    }
}

/// The fields of the spec that differ, a line each.
fn changed_fields(new: &Value, old: &Value) -> String {
    let mut names: Vec<String> = Vec::new();
    for fields in [new, old].into_iter().filter_map(Value::as_object) {
        names.extend(fields.keys().cloned());
    }
    names.stable_sort();
    names.dedup();

    let mut lines = Vec::new();
    for name in &names {
        if !check::unchanged(new.get(name), old.get(name)) {
            lines.push(format!("  spec.{name}: {} -> {}", format_field(old, name), format_field(new, name)));
        }
    }
    lines.join("\n")
}

fn format_field(spec: &Value, name: &str) -> String {
    match spec.get(name) {
        Some(value) => value.to_string(),
        None => "<unset>".to_owned(),
    }
}
