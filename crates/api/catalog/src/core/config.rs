//! ConfigMaps, Secrets and ServiceAccounts.

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::at::At;
use crate::check::{embedded_json, equal_unless_sent_empty, immutable};
use crate::fill::{Fill, fill, get, remove, set};
use crate::print;

/// The size limit of all data of one object.
const MAX_BYTES: usize = 1024 * 1024;

pub(crate) fn config_map_size(object: &Value, _: Timestamp) -> Value {
    Value::from(print::count_entries([&object["data"], &object["binaryData"]]))
}

pub(crate) fn secret_size(object: &Value, _: Timestamp) -> Value {
    Value::from(print::count_entries([&object["data"]]))
}

pub(crate) fn service_account_secrets(object: &Value, _: Timestamp) -> Value {
    Value::from(object["secrets"].as_array().map_or(0, Vec::len))
}

/// Follows upstream's `ValidateConfigMap`.
pub(crate) fn validate_config_map(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    let data = root.get("data");
    let binary = root.get("binaryData");

    let mut total_bytes = 0;
    for (name, value) in data.entries() {
        validate_data_key(&value, name, errors);
        if binary.has_key(name) {
            value.invalid_as(errors, name, "duplicate of key present in binaryData");
        }
        total_bytes += value.text().len();
    }
    for (name, value) in binary.entries() {
        validate_data_key(&value, name, errors);
        total_bytes += decoded_len(value.text());
    }

    if total_bytes > MAX_BYTES {
        At::root(object).too_long(errors, MAX_BYTES);
    }
}

fn validate_data_key(at: &At, name: &str, errors: &mut Errors) {
    for message in names::is_config_map_key(name) {
        at.invalid_as(errors, name, message);
    }
}

fn decoded_len(text: &str) -> usize {
    let padding = text.bytes().rev().take_while(|b| *b == b'=').count();
    (text.len() / 4 * 3).saturating_sub(padding)
}

pub(crate) fn validate_config_map_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_immutable_data(new, old, &["data", "binaryData"], errors);
}

/// With `immutable: true`, neither the data nor that field may change.
fn validate_immutable_data(new: &Value, old: &Value, fields: &[&str], errors: &mut Errors) {
    if get(old, "immutable") != Some(&Value::Bool(true)) {
        return;
    }

    let new = At::root(new);
    if !new.get("immutable").flag() {
        new.get("immutable").forbidden(errors, "field is immutable when `immutable` is set");
    }
    for field in fields {
        if !equal_unless_sent_empty(new.get(field).value(), get(old, field)) {
            new.get(field).forbidden(errors, "field is immutable when `immutable` is set");
        }
    }
}

/// `stringData` is write-only: its entries are encoded and moved to `data`.
pub(crate) fn secret_defaults(object: &mut Value) {
    fill(object, &[("type", Fill::Text("Opaque"))]);

    let Some(Value::Object(string_data)) = remove(object, "stringData") else { return };
    if string_data.is_empty() {
        return;
    }

    if get(object, "data").is_none() {
        set(object, "data", Map::new());
    }
    let Some(data) = object.get_mut("data").and_then(Value::as_object_mut) else { return };
    for (key, value) in string_data {
        data.insert(key, Value::from(STANDARD.encode(value.str_or_empty())));
    }
}

/// The keys that each Secret type requires in `data`: one of each inner list.
const REQUIRED_KEYS: [(&str, &[&[&str]]); 5] = [
    ("kubernetes.io/dockercfg", &[&[".dockercfg"]]),
    ("kubernetes.io/dockerconfigjson", &[&[".dockerconfigjson"]]),
    ("kubernetes.io/basic-auth", &[&["username", "password"]]),
    ("kubernetes.io/ssh-auth", &[&["ssh-privatekey"]]),
    ("kubernetes.io/tls", &[&["tls.crt"], &["tls.key"]]),
];

const SERVICE_ACCOUNT: &str = "kubernetes.io/service-account.name";

/// Follows upstream's `ValidateSecret`.
pub(crate) fn validate_secret(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    let data = root.get("data");

    let mut total_bytes = 0;
    for (name, value) in data.entries() {
        validate_data_key(&value, name, errors);
        total_bytes += decoded_len(value.text());
    }
    if total_bytes > MAX_BYTES {
        data.too_long(errors, MAX_BYTES);
    }

    let kind = root.get("type");
    if kind.text() == "kubernetes.io/service-account-token" {
        let metadata = root.get("metadata");
        let annotations = metadata.get("annotations");
        annotations.key(SERVICE_ACCOUNT).must_be_set(errors);
    }

    let Some((_, required_keys)) = REQUIRED_KEYS.iter().find(|(name, _)| *name == kind.text()) else {
        return;
    };
    for alternatives in *required_keys {
        let is_missing =
            |key: &&str| !data.has_key(key) || *key == "ssh-privatekey" && data.key(key).is_empty();
        if alternatives.iter().all(is_missing) {
            for key in *alternatives {
                data.key(key).required(errors, "");
            }
        }
    }

    if matches!(kind.text(), "kubernetes.io/dockercfg" | "kubernetes.io/dockerconfigjson") {
        validate_docker_config(&data, required_keys[0][0], errors);
    }
}

fn validate_docker_config(data: &At, key: &str, errors: &mut Errors) {
    let at = data.key(key);
    if !data.has_key(key) {
        return;
    }

    let bytes = STANDARD.decode(at.text()).unwrap_or_default();
    if let Err(error) = embedded_json::decode_object(&bytes, "map[string]interface {}") {
        at.invalid_as(errors, "<secret contents redacted>", error.to_string());
    }
}

pub(crate) fn validate_secret_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new_at = At::root(new);
    let old_at = At::root(old);
    immutable(&new_at.get("type"), &old_at.get("type"), errors);
    validate_immutable_data(new, old, &["data"], errors);
}

/// A ServiceAccount refers to its Secrets by name only.
pub(crate) fn keep_secret_names(account: &mut Value) {
    for secret in crate::fill::each_mut(account, "secrets").filter_map(Value::as_object_mut) {
        secret.retain(|field, _| field == "name");
    }
}
