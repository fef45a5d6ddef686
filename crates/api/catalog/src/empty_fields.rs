//! The cases in which upstream distinguishes a list or map that a request sent empty from an absent one.
//!
//! Normalization removes empty lists and maps from objects. Each function here restores those that one stage of a write needs.

use std::borrow::Cow;

use api_machinery::empty_fields::EmptyFields;
use api_machinery::resource::Resource;
use api_machinery::schema::{Kind, ListType, Presence, View};
use api_machinery::{meta, normalize};
use serde_json::Value;

/// The keywords that the root of a CRD's schema may not have with a status subresource, and that can be empty.
const NOT_AT_ROOT: [&str; 7] =
    ["allOf", "anyOf", "definitions", "enum", "oneOf", "patternProperties", "x-kubernetes-list-map-keys"];
const METADATA_LISTS: [&str; 3] = ["finalizers", "managedFields", "ownerReferences"];

/// Leaves out the fields that are empty in the stored object too.
///
/// Stored data: an object may have such fields, and clients send them back.
pub fn new_since(empty: &EmptyFields, stored: &Value) -> EmptyFields {
    empty.filter(stored, &|path, parent| match field(path, parent) {
        Value::Array(items) => !items.is_empty(),
        Value::Object(entries) => !entries.is_empty(),
        Value::Null => !matches!(path, ["data" | "binaryData", _]),
        _ => true,
    })
}

/// The object as validation sees it; `None` if that is its normal form.
pub fn for_validation(resource: &Resource, empty: &EmptyFields, object: &Value) -> Option<Value> {
    let validated = still_unset(empty, object, &|path, _| match path {
        _ if resource.defined.is_some() => true,
        // Stored data: controllers copy these from stored templates.
        ["spec", "volumes" | "resources" | "securityContext", ..] if meta::controller(object).is_some() => {
            false
        }
        _ => is_validated(&resource.kind, path),
    });
    let nil = nil_bytes(resource, empty, object);
    if validated.is_empty() && nil.is_empty() {
        return None;
    }

    let mut object = object.clone();
    nil.restore(&mut object);
    validated.restore(&mut object);
    Some(object)
}

fn is_validated(kind: &str, path: &[&str]) -> bool {
    match (kind, path) {
        ("CustomResourceDefinition", [.., "dependencies"])
        | ("CertificateSigningRequest", ["spec", "request"])
        | ("ConfigMap", ["binaryData"])
        | ("PersistentVolumeClaim", ["spec", "resources", "requests"])
        | ("Secret", ["data"])
        | (_, [.., "ephemeralContainers", _, "ports" | "resizePolicy" | "restartPolicyRules"])
        | (_, [.., "ephemeralContainers", _, "resources", _])
        | (_, [.., "spec", "resources", "claims"])
        | (_, [.., "spec", "securityContext", "supplementalGroups"])
        | (_, ["spec", "template", "metadata", "labels"]) => true,
        ("CustomResourceDefinition", ["spec", "versions", _, "schema", "openAPIV3Schema", keyword]) => {
            NOT_AT_ROOT.contains(keyword)
        }
        ("ResourceClaimTemplate", ["spec", "metadata", list])
        | (_, [.., "volumeClaimTemplate", "metadata", list]) => METADATA_LISTS.contains(list),
        _ => false,
    }
}

/// Restores a new pod's overhead, which admission refuses unless the RuntimeClass has replaced it.
pub fn restore_for_admission(resource: &Resource, empty: &EmptyFields, object: &mut Value) {
    if resource.kind == "Pod" && resource.defined.is_none() {
        still_unset(empty, object, &|path, _| matches!(path, ["spec", "overhead"])).restore(object);
    }
}

/// Derives the fields of an updated object. A PersistentVolume's phase keeps a time that the client has changed, even by
/// less than the second to which times are stored.
pub fn derive_update(resource: &Resource, empty: &EmptyFields, (new, old): (&mut Value, &Value), now: &str) {
    let changes_phase = resource.kind == "PersistentVolume"
        && resource.defined.is_none()
        && new["status"]["phase"] != old["status"]["phase"];
    let exact =
        empty.filter(new, &|path, _| changes_phase && matches!(path, ["status", "lastPhaseTransitionTime"]));

    exact.restore(new);
    (resource.rules.derive.on_update)(new, old, now);
    if !exact.is_empty() {
        normalize::object(resource, new);
    }
}

/// Whether the fields are a change that the generation counts, although the stored object does not show it.
pub fn changes_generation(resource: &Resource, empty: &EmptyFields, object: &Value) -> bool {
    let counted = match (&*resource.group, &*resource.kind) {
        ("networking.k8s.io", "NetworkPolicy") => "spec",
        (
            "admissionregistration.k8s.io",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
        ) => "webhooks",
        _ => return false,
    };

    !still_unset(empty, object, &|path, _| path[0] == counted && !is_bytes(path)).is_empty()
}

/// The updated object as field management compares it with the stored one.
pub fn for_field_manager<'a>(resource: &Resource, empty: &EmptyFields, object: &'a Value) -> Cow<'a, Value> {
    let changes = still_unset(empty, object, &|path, parent| {
        // Defaulting gives the stored limits of containers empty maps as well.
        let is_defaulted = matches!(path, ["spec", "limits", _, "default" | "defaultRequest"])
            && parent["type"] == "Container";
        !is_defaulted && !is_bytes(path) && is_a_change(resource.schema.view(), path)
    });
    // `allocatable` is defaulted before its manager is recorded only if it was absent, not if it was sent empty.
    let undefaulted = empty.filter(object, &|path, _| matches!(path, ["status", "allocatable"]));
    let nil = nil_bytes(resource, empty, object);
    let no_managers = empty.filter(object, &|path, _| matches!(path, ["metadata", "managedFields"]));
    if changes.is_empty() && undefaulted.is_empty() && nil.is_empty() && no_managers.is_empty() {
        return Cow::Borrowed(object);
    }

    let mut object = object.clone();
    changes.restore(&mut object);
    nil.restore(&mut object);
    undefaulted.remove(&mut object);
    // Upstream's `isResetManagedFields` treats an empty list like a list with one empty entry, contrary to its documentation.
    if !no_managers.is_empty() {
        object["metadata"]["managedFields"] = serde_json::json!([{}]);
    }
    Cow::Owned(object)
}

/// Whether the field is inside an atomic list, which upstream compares as Go values, or is written even if it is empty.
fn is_a_change(mut schema: View<'_>, path: &[&str]) -> bool {
    for step in path {
        if matches!(schema.kind(), Kind::Array(_)) && schema.list_type() == ListType::Atomic {
            return true;
        }
        let Some(inner) = schema.items().or(schema.field(step)) else { return false };
        schema = inner;
    }
    schema.presence() == Presence::Always
}

/// Upstream stores empty bytes as such, so sending them again is no change.
fn is_bytes(path: &[&str]) -> bool {
    matches!(path, [.., "caBundle"])
}

/// The entries of a Secret's or ConfigMap's bytes that were sent as null, which upstream tells from stored empty ones.
fn nil_bytes(resource: &Resource, empty: &EmptyFields, object: &Value) -> EmptyFields {
    empty.filter(object, &|path, parent| {
        resource.defined.is_none()
            && matches!(path, ["data" | "binaryData", _])
            && field(path, parent).as_str() == Some("")
    })
}

/// The selected fields that nothing has set since, and whose parents are still there.
fn still_unset(empty: &EmptyFields, object: &Value, select: &dyn Fn(&[&str], &Value) -> bool) -> EmptyFields {
    empty.filter(object, &|path, parent| {
        parent.is_object() && field(path, parent).is_null() && select(path, parent)
    })
}

fn field<'a>(path: &[&str], parent: &'a Value) -> &'a Value {
    &parent[path.last().copied().unwrap_or_default()]
}
