//! `ObjectMeta` validation on create and update.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use serde_json::{Map, Value};
use small_code::{CollectBTree, StableSort};

use super::{api_version, finalizers, generate_name, metadata, name, namespace, owner_references};
use crate::field::{Errors, Path};
use crate::names::{self, NameRule};
use crate::value_ext::ValueExt;

/// The limit on the total size of an object's annotations, keys included.
pub const ANNOTATIONS_MAX_BYTES: usize = 256 * 1024;

const IMMUTABLE: &str = "field is immutable";

/// Validates the metadata of a new object, after name generation. See upstream's `ValidateObjectMetaAccessor`.
pub fn validate_meta(object: &Value, namespaced: bool, name_rule: NameRule, errors: &mut Errors) {
    let path = Path::new("metadata");
    let prefix = generate_name(object);
    if !prefix.is_empty() {
        for message in name_rule(prefix, true) {
            errors.invalid(&path.child("generateName"), prefix, message);
        }
    }

    let name = name(object);
    if name.is_empty() {
        errors.required(&path.child("name"), "name or generateName is required");
    } else {
        for message in name_rule(name, false) {
            errors.invalid(&path.child("name"), name, message);
        }
    }

    let namespace = namespace(object);
    match (namespaced, namespace) {
        (true, "") => errors.required(&path.child("namespace"), ""),
        (true, _) => {
            for message in names::is_dns1123_label(namespace) {
                errors.invalid(&path.child("namespace"), namespace, message);
            }
        }
        (false, "") => {}
        (false, _) => errors.forbidden(&path.child("namespace"), "not allowed on this type"),
    }

    validate_generation(object, &path, errors);
    validate_common(object, &[], &path, errors);
    validate_finalizers(object, &path.child("finalizers"), errors);
}

/// Requires finalizers to be standard or qualified with a domain, as upstream's `validateKubeFinalizerName` does for most
/// built-in kinds.
pub fn validate_finalizer_domains(object: &Value, errors: &mut Errors) {
    const STANDARD_FINALIZERS: [&str; 3] = ["foregroundDeletion", "kubernetes", "orphan"];
    let metadata = Path::new("metadata");
    let detail = "name is neither a standard finalizer name nor is it fully qualified";
    let list = metadata.child("finalizers");
    for (index, name) in finalizers(object).into_iter().enumerate() {
        if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
            errors.invalid(&list.index(index), name, detail);
        }
    }
}

/// Validates the metadata of an embedded resource at `place`, which needs no name.
pub fn validate_embedded_meta(object: &Value, place: &Path<'_>, errors: &mut Errors) {
    let path = place.child("metadata");
    for (field, text) in [("generateName", generate_name(object)), ("name", name(object))] {
        if !text.is_empty() {
            for message in names::path_segment_name(text, field == "generateName") {
                errors.invalid(&path.child(field), text, message);
            }
        }
    }

    let namespace = namespace(object);
    if !namespace.is_empty() {
        for message in names::is_dns1123_label(namespace) {
            errors.invalid(&path.child("namespace"), namespace, message);
        }
    }

    validate_generation(object, &path, errors);
    validate_common(object, &[], &path, errors);
    validate_finalizers(object, &path.child("finalizers"), errors);
}

fn validate_generation(object: &Value, path: &Path<'_>, errors: &mut Errors) {
    let generation = super::generation(object);
    if generation < 0 {
        errors.invalid(&path.child("generation"), generation, "must be greater than or equal to 0");
    }
}

fn validate_common(object: &Value, old_owners: &[Value], path: &Path<'_>, errors: &mut Errors) {
    if let Some(labels) = super::labels(object) {
        validate_labels(labels, &path.child("labels"), errors);
    }
    if let Some(annotations) = super::annotations(object) {
        validate_annotations(annotations, &path.child("annotations"), errors);
    }
    validate_owners(owner_references(object), old_owners, &path.child("ownerReferences"), errors);
}

/// Checks a set of labels.
pub fn validate_labels(labels: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    for (key, value) in labels {
        for message in names::is_qualified_name(key) {
            errors.invalid(path, key.as_str(), message);
        }
        let value = value.str_or_empty();
        for message in names::is_valid_label_value(value) {
            errors.invalid(path, value, message);
        }
    }
}

/// Checks a set of annotations. Their keys may have upper-case prefixes.
pub fn validate_annotations(annotations: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations {
        for message in names::is_qualified_name(&key.to_lowercase()) {
            errors.invalid(path, key.as_str(), message);
        }
        size += key.len() + value.as_str().map_or(0, str::len);
    }

    if size > ANNOTATIONS_MAX_BYTES {
        errors.too_long(path, ANNOTATIONS_MAX_BYTES);
    }
}

fn validate_owners(owners: &[Value], old: &[Value], path: &Path<'_>, errors: &mut Errors) {
    // Stored data: an object may have an `apiVersion` with several slashes here, and must stay writable.
    let stored = LazyCell::new(|| old.iter().map(api_version).collect_btree::<BTreeSet<_>>());

    let mut first_controller = None;
    for owner in owners {
        let owner_api_version = api_version(owner);
        let version = owner_api_version.rsplit('/').next().unwrap_or("");
        let is_malformed = owner_api_version.matches('/').nth(1).is_some();
        if version.is_empty() || (is_malformed && !stored.contains(owner_api_version)) {
            errors.invalid(&path.child("apiVersion"), owner_api_version, "version must not be empty");
        }

        for field in ["kind", "name", "uid"] {
            if owner.str_field(field).is_empty() {
                errors.invalid(&path.child(field), "", "must not be empty");
            }
        }
        // The only entry of upstream's `BannedOwners`.
        if owner_api_version == "v1" && owner.str_field("kind") == "Event" {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.invalid(path, owner.clone(), detail);
        }

        if owner.get("controller") == Some(&Value::Bool(true)) {
            let this = format!("{}/{}", owner.str_field("kind"), owner.str_field("name"));
            match &first_controller {
                None => first_controller = Some(this),
                Some(first_controller) => {
                    let detail = format!(
                        "Only one reference can have Controller set to true. Found \"true\" in references for {first_controller} and {this}"
                    );
                    errors.invalid(path, owners.to_vec(), detail);
                }
            }
        }
    }
}

fn validate_finalizers(object: &Value, path: &Path<'_>, errors: &mut Errors) {
    let list = finalizers(object);
    for finalizer in &list {
        for message in names::is_qualified_name(finalizer) {
            errors.invalid(path, *finalizer, message);
        }
    }

    let orphan = "orphan";
    let foreground = "foregroundDeletion";
    if list.contains(&orphan) && list.contains(&foreground) {
        let detail = format!("finalizer {orphan} and {foreground} cannot be both set");
        errors.invalid(path, list, detail);
    }
}

fn forbid_new_finalizers(new: &Value, old: &Value, path: &Path<'_>, errors: &mut Errors) {
    let before = BTreeSet::from_iter(finalizers(old));
    let mut added = finalizers(new);
    added.retain(|finalizer| !before.contains(finalizer));
    if added.is_empty() {
        return;
    }

    added.stable_sort();
    added.dedup();
    let quoted: Vec<String> = added.iter().map(|name| crate::field::go_quote(name)).collect();
    let detail = format!(
        "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
        quoted.join(", ")
    );
    errors.forbidden(path, detail);
}

/// Validates the metadata of an updated object against the stored one. See upstream's `ValidateObjectMetaAccessorUpdate`.
pub fn validate_meta_update(new: &Value, old: &Value, errors: &mut Errors) {
    let path = Path::new("metadata");
    if super::is_deleting(old) {
        forbid_new_finalizers(new, old, &path.child("finalizers"), errors);
    }

    if super::resource_version(new).is_empty() {
        errors.invalid(&path.child("resourceVersion"), "", "must be specified for an update");
    }
    if super::generation(new) < super::generation(old) {
        errors.invalid(&path.child("generation"), super::generation(new), "must not be decremented");
    }

    let immutable_fields =
        ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"];
    for field in immutable_fields {
        validate_immutable(
            metadata_field(new, field),
            metadata_field(old, field),
            &path.child(field),
            errors,
        );
    }

    validate_common(new, owner_references(old), &path, errors);
}

fn metadata_field<'a>(object: &'a Value, field: &str) -> Option<&'a Value> {
    metadata(object).and_then(|metadata| metadata.get(field)).filter(|value| !value.is_null())
}

/// `field is immutable` when the two differ; absent and null are the same.
pub fn validate_immutable(new: Option<&Value>, old: Option<&Value>, path: &Path<'_>, errors: &mut Errors) {
    let new = new.filter(|value| !value.is_null());
    let old = old.filter(|value| !value.is_null());
    if new != old {
        errors.invalid(path, new.cloned().unwrap_or(Value::Null), IMMUTABLE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn on_create(object: &Value, namespaced: bool) -> Vec<String> {
        let mut errors = Errors::new();
        validate_meta(object, namespaced, names::dns_subdomain_name, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    fn on_update(new: &Value, old: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        validate_meta_update(new, old, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn fine_objects_pass() {
        let object = json!({"metadata": {
            "name": "a", "namespace": "b", "labels": {"x.y/a": "b"}, "annotations": {"X.Y/a": "anything at all"},
            "finalizers": ["x.y/z"],
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "A", "name": "b", "uid": "c", "controller": true}],
        }});
        assert_eq!(on_create(&object, true), Vec::<String>::new());
    }

    #[test]
    fn an_owner_with_two_slashes_is_refused_unless_it_is_stored() {
        let owned = |version: &str| {
            let owner = json!({"apiVersion": version, "kind": "A", "name": "b", "uid": "c"});
            json!({"metadata": {"name": "a", "resourceVersion": "1", "ownerReferences": [owner]}})
        };
        let refused =
            ["metadata.ownerReferences.apiVersion: Invalid value: \"a/b/c\": version must not be empty"];
        assert_eq!(on_create(&owned("a/b/c"), false), refused);
        assert_eq!(on_update(&owned("a/b/c"), &owned("a/b")), refused);
        assert_eq!(on_update(&owned("a/b/c"), &owned("a/b/c")), Vec::<String>::new());
    }

    #[test]
    fn errors_on_create() {
        assert_eq!(
            on_create(&json!({"metadata": {}}), true),
            [
                "metadata.name: Required value: name or generateName is required",
                "metadata.namespace: Required value",
            ]
        );
        assert_eq!(
            on_create(&json!({"metadata": {"name": "a", "namespace": "b"}}), false),
            ["metadata.namespace: Forbidden: not allowed on this type"]
        );
        let big = "x".repeat(ANNOTATIONS_MAX_BYTES);
        assert_eq!(
            on_create(&json!({"metadata": {"name": "a", "annotations": {"k": big}}}), false),
            ["metadata.annotations: Too long: may not be more than 262144 bytes"]
        );
        let controller =
            json!({"apiVersion": "v1", "kind": "A", "name": "b", "uid": "c", "controller": true});
        let two = json!({"metadata": {"name": "a", "ownerReferences": [controller, controller]}});
        assert!(on_create(&two, false)[0].contains("references for A/b and A/b"));
        let both = json!({"metadata": {"name": "a", "finalizers": ["orphan", "foregroundDeletion"]}});
        assert_eq!(
            on_create(&both, false),
            ["metadata.finalizers: Invalid value: [\"orphan\",\"foregroundDeletion\"]: \
              finalizer orphan and foregroundDeletion cannot be both set"]
        );
    }

    #[test]
    fn errors_on_update() {
        let old = json!({"metadata": {"name": "a", "uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let new =
            json!({"metadata": {"name": "a", "uid": "2", "finalizers": ["x/y"], "resourceVersion": "1"}});
        assert_eq!(
            on_update(&new, &old),
            [
                "metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, \
                 found new finalizers []string{\"x/y\"}",
                "metadata.uid: Invalid value: \"2\": field is immutable",
                "metadata.deletionTimestamp: Invalid value: null: field is immutable",
            ]
        );
    }
}
