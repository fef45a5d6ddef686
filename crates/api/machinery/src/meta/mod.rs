//! Accessors and validation for `ObjectMeta`.
//!
//! The caller supplies each kind's name rule.

mod validation;

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::value_ext::ValueExt;

pub use validation::{
    ANNOTATIONS_MAX_BYTES, validate_annotations, validate_embedded_meta, validate_finalizer_domains,
    validate_immutable, validate_labels, validate_meta, validate_meta_update,
};

fn metadata_string<'a>(object: &'a Value, field: &str) -> &'a str {
    metadata(object).and_then(|metadata| metadata.get(field)).and_then(Value::as_str).unwrap_or("")
}

fn metadata_map<'a>(object: &'a Value, field: &str) -> Option<&'a Map<String, Value>> {
    metadata(object)?.get(field)?.as_object()
}

/// `metadata`, if the object has it.
pub fn metadata(object: &Value) -> Option<&Map<String, Value>> {
    object.get("metadata")?.as_object()
}

/// `metadata`, which is created if it is missing or is not an object.
pub fn metadata_mut(object: &mut Value) -> &mut Map<String, Value> {
    // `entry` would allocate the key on every call.
    if object.get("metadata").is_none() {
        ensure_object(object).insert("metadata".to_owned(), Value::Null);
    }
    ensure_object(object.get_mut("metadata").expect("it exists"))
}

fn ensure_object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut().expect("was just made an object")
}

/// Sets or, when empty, removes a text field of `metadata`.
pub fn set_text(object: &mut Value, field: &str, value: &str) {
    let metadata = metadata_mut(object);
    if value.is_empty() {
        metadata.remove(field);
    } else {
        metadata.insert(field.to_owned(), value.into());
    }
}

/// `apiVersion`, or empty.
pub fn api_version(object: &Value) -> &str {
    object.str_field("apiVersion")
}

/// `kind`, or empty.
pub fn kind(object: &Value) -> &str {
    object.str_field("kind")
}

/// The name, or empty.
pub fn name(object: &Value) -> &str {
    metadata_string(object, "name")
}

/// Sets the name.
pub fn set_name(object: &mut Value, name: &str) {
    set_text(object, "name", name);
}

/// `generateName`, or empty.
pub fn generate_name(object: &Value) -> &str {
    metadata_string(object, "generateName")
}

/// The namespace, or empty.
pub fn namespace(object: &Value) -> &str {
    metadata_string(object, "namespace")
}

/// Sets the namespace.
pub fn set_namespace(object: &mut Value, namespace: &str) {
    set_text(object, "namespace", namespace);
}

/// The uid, or empty.
pub fn uid(object: &Value) -> &str {
    metadata_string(object, "uid")
}

/// Sets the uid.
pub fn set_uid(object: &mut Value, uid: &str) {
    set_text(object, "uid", uid);
}

/// The resource version as text, or empty.
pub fn resource_version(object: &Value) -> &str {
    metadata_string(object, "resourceVersion")
}

/// Sets the resource version.
pub fn set_resource_version(object: &mut Value, revision: u64) {
    metadata_mut(object).insert("resourceVersion".to_owned(), revision.to_string().into());
}

/// The generation, or 0.
pub fn generation(object: &Value) -> i64 {
    object.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0)
}

/// Sets the generation.
pub fn set_generation(object: &mut Value, generation: i64) {
    metadata_mut(object).insert("generation".to_owned(), generation.into());
}

/// All labels.
pub fn labels(object: &Value) -> Option<&Map<String, Value>> {
    metadata_map(object, "labels")
}

/// One label.
pub fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    labels(object)?.get(key)?.as_str()
}

/// Sets a label.
pub fn set_label(object: &mut Value, key: &str, value: &str) {
    set_entry(object, "labels", key, value);
}

/// All annotations.
pub fn annotations(object: &Value) -> Option<&Map<String, Value>> {
    metadata_map(object, "annotations")
}

/// One annotation.
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    annotations(object)?.get(key)?.as_str()
}

/// Sets an annotation.
pub fn set_annotation(object: &mut Value, key: &str, value: &str) {
    set_entry(object, "annotations", key, value);
}

fn set_entry(object: &mut Value, field: &str, key: &str, value: &str) {
    let entries = metadata_mut(object).entry(field).or_insert_with(|| Value::Object(Map::new()));
    ensure_object(entries).insert(key.to_owned(), value.into());
}

/// The finalizers, in order.
pub fn finalizers(object: &Value) -> Vec<&str> {
    let list = object.pointer("/metadata/finalizers").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Sets the finalizers; an empty list removes the field.
pub fn set_finalizers<T: Into<Value>>(object: &mut Value, finalizers: Vec<T>) {
    let metadata = metadata_mut(object);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".to_owned(), finalizers.into_iter().map(Into::into).collect());
    }
}

/// The owners.
pub fn owner_references(object: &Value) -> &[Value] {
    object.pointer("/metadata/ownerReferences").and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The owner that manages the object, if one does.
pub fn controller(object: &Value) -> Option<&Value> {
    owner_references(object).iter().find(|owner| owner.get("controller") == Some(&Value::Bool(true)))
}

fn metadata_time(object: &Value, field: &str) -> Option<Timestamp> {
    crate::clock::parse(metadata_string(object, field))
}

/// When the object was created.
pub fn creation_timestamp(object: &Value) -> Option<Timestamp> {
    metadata_time(object, "creationTimestamp")
}

/// `deletionTimestamp`, if set.
pub fn deletion_timestamp(object: &Value) -> Option<Timestamp> {
    metadata_time(object, "deletionTimestamp")
}

/// Whether the object is being deleted.
pub fn is_deleting(object: &Value) -> bool {
    !metadata_string(object, "deletionTimestamp").is_empty()
}

/// `deletionGracePeriodSeconds`, if set.
pub fn deletion_grace_period_seconds(object: &Value) -> Option<i64> {
    object.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64)
}
