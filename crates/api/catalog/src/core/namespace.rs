//! Namespaces: their finalizer, phase and name label.

use api_machinery::field::Errors;
use api_machinery::resource::{PartialUpdate, keep_status};
use api_machinery::{meta, names};
use serde_json::{Value, json};

use crate::at::At;
use crate::fill::{Fill, fill, get, object_at, set, text};

const NAME_LABEL: &str = "kubernetes.io/metadata.name";
const FINALIZER: &str = "kubernetes";

/// Like upstream's `SetDefaults_Namespace`, copies the name into a label, so that label selectors can match it.
pub(crate) fn default(object: &mut Value) {
    let name = meta::name(object).to_owned();
    if !name.is_empty() && meta::label(object, NAME_LABEL) != Some(&name) {
        meta::set_label(object, NAME_LABEL, &name);
    }

    if let Some(status) = object_at(object, &["status"]) {
        fill(status, &[("phase", Fill::Text("Active"))]);
    }
}

pub(crate) fn prepare_create(object: &mut Value) {
    set(object, "status", json!({"phase": "Active"}));

    let Some(spec) = object_at(object, &["spec"]) else { return };
    match spec.get_mut("finalizers").and_then(Value::as_array_mut) {
        Some(list) if list.iter().any(|finalizer| finalizer == FINALIZER) => {}
        Some(list) => list.push(Value::from(FINALIZER)),
        None => set(spec, "finalizers", json!([FINALIZER])),
    }
}

/// Finalizers go through `/finalize`, the status through `/status`.
pub(crate) fn prepare_update(new: &mut Value, old: &Value) {
    api_machinery::resource::copy_field(new, old, "spec");
    api_machinery::resource::copy_field(new, old, "status");
}

pub(crate) fn prepare_status(new: &mut Value, old: &Value) {
    api_machinery::resource::copy_field(new, old, "spec");
}

/// `/finalize` changes the spec and the metadata.
pub(crate) const FINALIZE: PartialUpdate = PartialUpdate {
    name: "finalize",
    prepare: keep_status,
    validate: |new, _, errors| {
        for finalizer in At::root(new).get("spec").get("finalizers").items() {
            finalizer.all_invalid(errors, finalizer_problems(finalizer.text()));
        }
    },
};

pub(crate) fn validate(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    let spec = root.get("spec");
    for finalizer in spec.get("finalizers").items() {
        // Upstream's `ValidateNamespace` reports the error at the list, without an index.
        for message in finalizer_problems(finalizer.text()) {
            spec.get("finalizers").invalid_as(errors, finalizer.text(), message);
        }
    }
}

fn finalizer_problems(name: &str) -> Vec<String> {
    let mut messages = names::is_qualified_name(name);
    if !name.contains('/') && ![FINALIZER, "orphan", "foregroundDeletion"].contains(&name) {
        messages.push("name is neither a standard finalizer name nor is it fully qualified".to_owned());
    }
    messages
}

/// A namespace is terminating if and only if it is being deleted.
pub(crate) fn validate_status_update(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    // Upstream's `ValidateNamespaceStatusUpdate` capitalizes the field in the error's path.
    let phase = status.child_with_value("Phase", status.get("phase").value());

    let deleting = get(&new["metadata"], "deletionTimestamp").is_some();
    match (deleting, text(&new["status"], "phase")) {
        (false, "Active" | "") | (true, "Terminating") => {}
        (true, _) => {
            phase.invalid_text(errors, "may only be 'Terminating' if `deletionTimestamp` is not empty")
        }
        (false, _) => phase.invalid_text(errors, "may only be 'Active' if `deletionTimestamp` is empty"),
    }
}
