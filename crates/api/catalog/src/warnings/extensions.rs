//! Warnings about CRDs and custom resources.

use std::collections::BTreeSet;

use api_machinery::field::go_quote;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use serde_json::Value;
use small_code::CollectBTree;

use super::collector::Warnings;

/// The string formats that are validated. Dashes in a format's name do not count.
const FORMATS: &str = "bsonobjectid uri email hostname ipv4 ipv6 cidr mac uuid uuid3 uuid4 uuid5 isbn isbn10 isbn13 \
    creditcard ssn hexcolor rgbcolor byte password date duration datetime k8sshortname k8slongname";

/// String formats that this write introduces and that nothing validates.
pub(super) fn crd(new: &Value, old: Option<&Value>) -> Vec<String> {
    let known = old.map(unrecognized_formats).unwrap_or_default();
    Warnings::collect(new, |_, warnings| {
        for format in unrecognized_formats(new).difference(&known) {
            warnings.add(format_args!("unrecognized format {}", go_quote(format)));
        }
    })
}

fn unrecognized_formats(crd: &Value) -> BTreeSet<&str> {
    let versions = crd["spec"]["versions"].array_or_empty().iter();
    let mut pending: Vec<&Value> = versions.map(|version| &version["schema"]["openAPIV3Schema"]).collect();
    let mut found = BTreeSet::new();

    while let Some(schema) = pending.pop() {
        let format = schema["format"].str_or_empty();
        if !format.is_empty() && schema["type"] == "string" && !is_recognized(format) {
            found.insert(format);
        }

        for field in ["items", "additionalProperties", "not"] {
            pending.extend(schema.get(field));
        }
        for junctor in ["allOf", "anyOf", "oneOf"] {
            pending.extend(schema[junctor].array_or_empty());
        }
        if let Some(properties) = schema["properties"].as_object() {
            pending.extend(properties.values());
        }
    }
    found
}

fn is_recognized(format: &str) -> bool {
    let name = format.replace('-', "");
    FORMATS.split(' ').any(|known| known == name)
}

/// Finalizers that this write adds and that a built-in kind would refuse.
/// Follows upstream's `validateKubeFinalizerName`.
pub(super) fn custom_resource(new: &Value, old: Option<&Value>) -> Vec<String> {
    let known: BTreeSet<&str> = old.into_iter().flat_map(meta::finalizers).collect_btree();
    let added: BTreeSet<&str> =
        meta::finalizers(new).into_iter().filter(|name| !known.contains(name)).collect_btree();

    Warnings::collect(new, |_, warnings| {
        for name in added {
            let mut messages = names::is_qualified_name(name);
            if !name.contains('/') && !matches!(name, "kubernetes" | "orphan" | "foregroundDeletion") {
                let path = if name.contains('.') { " including a path (/)" } else { "" };
                messages.push(format!(
                    "prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers"
                ));
            }
            for message in messages {
                warnings.add(format_args!("metadata.finalizers: {}: {message}", go_quote(name)));
            }
        }
    })
}
