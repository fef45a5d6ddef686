//! Builds the CRDs that Skiff installs from short tables of their fields.
//!
//! In a table, a type is `string`, `integer`, `boolean`, `intOrString`, `any`, an enum `a|b`, a list `[TYPE]`, a map
//! `{"*": TYPE}`, or an object `{FIELD: TYPE}`. A required field ends with `!`.

use anyhow::{Context as _, Result, anyhow};
use api_machinery::decode::yaml;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

pub(crate) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The entries of a table, by kind.
pub(crate) fn parse_table(text: &str) -> Result<Map<String, Value>> {
    let documents = yaml::documents(text.as_bytes()).map_err(|error| anyhow!("{error}"))?;
    documents.first().and_then(|table| table.value.as_object()).cloned().context("the table is not a map")
}

/// A namespaced CRD with one version.
pub(crate) fn build(group: &str, version: &str, kind: &str, fields: &Value) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": true, "storage": true, "schema": {"openAPIV3Schema": schema(fields)}}],
        },
    })
}

fn schema(notation: &Value) -> Value {
    match notation {
        Value::Array(_) => json!({"type": "array", "items": schema(&notation[0])}),
        Value::Object(fields) if fields.contains_key("*") => {
            json!({"type": "object", "additionalProperties": schema(&notation["*"])})
        }
        Value::Object(fields) => {
            let mut object = json!({"type": "object"});
            for (name, field) in fields {
                object["properties"][name.trim_end_matches('!')] = schema(field);
            }

            let required: Vec<&str> = fields.keys().filter_map(|name| name.strip_suffix('!')).collect();
            if !required.is_empty() {
                object["required"] = required.into();
            }
            object
        }
        _ => match notation.str_or_empty() {
            "any" => json!({"x-kubernetes-preserve-unknown-fields": true}),
            "intOrString" => json!({"x-kubernetes-int-or-string": true}),
            names if names.contains('|') => {
                json!({"type": "string", "enum": Vec::from_iter(names.split('|'))})
            }
            name => json!({"type": name}),
        },
    }
}
