//! Converts and merges the discovery and OpenAPI documents of aggregated API servers.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use futures::future::join_all;
use serde_json::{Map, Value, json};
use small_code::CollectBTree;

use super::client::BackendClient;
use super::remote::RemoteApiService;

/// The limit on resources that are republished for one version.
const MAX_RESOURCES: usize = 5000;

/// An `APIResourceList` as aggregated discovery has it.
pub fn to_aggregated_resources(remote: &RemoteApiService, list: &Value) -> Value {
    let mut all: Vec<Value> = Vec::new();
    for entry in list.array_field("resources").iter().take(MAX_RESOURCES) {
        let field_or = |pointer: &str, other: &str| match entry.str_at(pointer) {
            "" => other.to_owned(),
            own => own.to_owned(),
        };
        let kind = json!({
            "group": field_or("/group", &remote.group), "version": field_or("/version", &remote.version), "kind": entry["kind"],
        });
        let scope = if entry["namespaced"] == true { "Namespaced" } else { "Cluster" };
        let (resource, subresource) = match entry.str_field("name").split_once('/') {
            Some((resource, subresource)) => (resource, Some(subresource)),
            None => (entry.str_field("name"), None),
        };
        let known = all.iter().position(|one| one["resource"] == resource);
        let at = known.unwrap_or_else(|| {
            all.push(json!({"resource": resource, "responseKind": {}, "scope": scope, "verbs": []}));
            all.len() - 1
        });
        let own = &mut all[at];
        if let Some(subresource) = subresource {
            let sub = json!({"subresource": subresource, "responseKind": kind, "verbs": entry["verbs"]});
            match own["subresources"].as_array_mut() {
                Some(subs) => subs.push(sub),
                None => own["subresources"] = json!([sub]),
            }
            continue;
        }
        own["responseKind"] = kind;
        own["singularResource"] = field_or("/singularName", &entry.str_field("kind").to_lowercase()).into();
        for field in ["verbs", "shortNames", "categories"] {
            if entry[field].is_array() {
                own[field] = entry[field].clone();
            }
        }
    }
    all.into()
}

/// The URL of this version's OpenAPI v3 document, from the backend's index.
pub fn openapi_v3_url(remote: &RemoteApiService, index: &Value) -> Option<String> {
    let entry = &index["paths"][remote.path().trim_start_matches('/')];
    entry["serverRelativeURL"].as_str().filter(|url| url.starts_with('/')).map(str::to_owned)
}

/// The paths of one version in a v2 document, and the definitions that they reference.
struct OpenApiPart {
    paths: Map<String, Value>,
    definitions: Map<String, Value>,
}

fn extract_part(remote: &RemoteApiService, document: &Value) -> OpenApiPart {
    let own = remote.path();
    let below = format!("{}/", remote.path());
    let paths = document["paths"].as_object().into_iter().flatten();
    let paths = paths.filter(|(path, _)| **path == own || path.starts_with(&below));
    let paths: Map<String, Value> = paths.map(|(path, item)| (path.clone(), item.clone())).collect_btree();
    let mut wanted = BTreeSet::new();
    let mut unvisited: Vec<&Value> = paths.values().collect();
    let mut definitions = Map::new();
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Array(values) => unvisited.extend(values),
            Value::Object(fields) => {
                unvisited.extend(fields.values());
                let name =
                    fields.get("$ref").and_then(Value::as_str).and_then(|at| at.strip_prefix(DEFINITIONS));
                let Some(name) = name.filter(|name| wanted.insert((*name).to_owned())) else { continue };
                if let Some(definition) = document["definitions"].get(name) {
                    definitions.insert(name.to_owned(), definition.clone());
                    unvisited.push(definition);
                }
            }
            _ => {}
        }
    }
    OpenApiPart { paths, definitions }
}

const DEFINITIONS: &str = "#/definitions/";

/// Merges one backend's part. A definition whose name is taken by a different one is renamed.
fn merge_part(merged: &mut Value, part: OpenApiPart) {
    let OpenApiPart { mut paths, definitions } = part;
    let renamed: BTreeSet<String> = definitions
        .iter()
        .filter(|(name, new)| match merged["definitions"].get(name.as_str()) {
            Some(known) => known != *new,
            None => is_built_in_definition(name),
        })
        .map(|(name, _)| name.clone())
        .collect_btree();
    let taken: BTreeSet<String> =
        merged["definitions"].as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect_btree();
    let free = |name: &str| {
        let mut names = (2..).map(|count| format!("{name}_v{count}"));
        names.find(|name| !taken.contains(name)).unwrap_or_default()
    };
    let name_of = |name: &str| if renamed.contains(name) { free(name) } else { name.to_owned() };
    for item in paths.values_mut() {
        rewrite_references(item, &name_of);
    }
    for (name, mut definition) in definitions {
        rewrite_references(&mut definition, &name_of);
        merged["definitions"][name_of(&name)] = definition;
    }
    for (path, item) in paths {
        merged["paths"][path] = item;
    }
}

/// Rewrites references to renamed definitions.
fn rewrite_references(value: &mut Value, name_of: &dyn Fn(&str) -> String) {
    match value {
        Value::Array(values) => {
            for value in values {
                rewrite_references(value, name_of);
            }
        }
        Value::Object(fields) => {
            let name = fields.get("$ref").and_then(Value::as_str).and_then(|at| at.strip_prefix(DEFINITIONS));
            if let Some(name) = name.map(name_of) {
                fields.insert("$ref".to_owned(), format!("{DEFINITIONS}{name}").into());
            }
            for value in fields.values_mut() {
                rewrite_references(value, name_of);
            }
        }
        _ => {}
    }
}

/// Names of definitions that may be this server's own.
fn is_built_in_definition(name: &str) -> bool {
    let packages = ["api", "apimachinery", "apiextensions-apiserver", "kube-aggregator"];
    let below = name.strip_prefix("io.k8s.").and_then(|rest| rest.split('.').next());
    below.is_some_and(|package| packages.contains(&package))
}

/// One backend's part of the v2 document, if it can be fetched.
async fn fetch_part(client: &BackendClient, remote: &RemoteApiService) -> Option<OpenApiPart> {
    let read = |bytes: bytes::Bytes| serde_json::from_slice(&bytes).map_err(anyhow::Error::from);
    match remote.get(client, "/openapi/v2").await.and_then(read) {
        Ok(document) => Some(extract_part(remote, &document)),
        Err(error) => {
            tracing::debug!(
                name = &*remote.name,
                why = error.to_string(),
                "failed to fetch the OpenAPI v2 document of an aggregated API server"
            );
            None
        }
    }
}

/// The paths and definitions that the available backends add to the v2 document.
pub async fn fetch_openapi_v2(client: &BackendClient, all: &[Arc<RemoteApiService>]) -> Value {
    let mut merged = json!({"paths": {}, "definitions": {}});

    let requested = all.iter().filter(|remote| remote.unavailable.is_none());
    let requested: Vec<_> = requested.map(|remote| fetch_part(client, remote)).collect();
    for part in join_all(requested).await.into_iter().flatten() {
        merge_part(&mut merged, part);
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote() -> RemoteApiService {
        let spec = json!({"group": "x.io", "version": "v1", "service": {"namespace": "n", "name": "s"}});
        RemoteApiService::parse(&json!({"metadata": {"name": "v1.x.io"}, "spec": spec}), None)
            .expect("another server")
    }

    #[test]
    fn resources_as_aggregated_discovery_has_them() {
        let list = json!({"resources": [
            {"name": "things", "singularName": "thing", "namespaced": true, "kind": "Thing", "verbs": ["get"], "shortNames": ["th"]},
            {"name": "things/scale", "namespaced": true, "group": "autoscaling", "version": "v1", "kind": "Scale", "verbs": ["get"]},
            {"name": "pods/load", "namespaced": true, "kind": "MetricValueList", "verbs": ["get"]},
            {"name": "cells", "singularName": "", "namespaced": false, "kind": "Cell", "verbs": ["list"]},
        ]});
        let kind = |kind: &str| json!({"group": "x.io", "version": "v1", "kind": kind});
        let wanted = json!([
            {"resource": "things", "responseKind": kind("Thing"), "scope": "Namespaced", "singularResource": "thing",
                "verbs": ["get"], "shortNames": ["th"], "subresources": [{"subresource": "scale", "verbs": ["get"],
                    "responseKind": {"group": "autoscaling", "version": "v1", "kind": "Scale"}}]},
            {"resource": "pods", "responseKind": {}, "scope": "Namespaced", "verbs": [], "subresources": [
                {"subresource": "load", "responseKind": kind("MetricValueList"), "verbs": ["get"]}]},
            {"resource": "cells", "responseKind": kind("Cell"), "scope": "Cluster", "singularResource": "cell",
                "verbs": ["list"]},
        ]);
        assert_eq!(to_aggregated_resources(&remote(), &list), wanted);
        assert_eq!(to_aggregated_resources(&remote(), &json!({"resources": 7})), json!([]));
    }

    #[test]
    fn an_index_leads_to_its_own_document_only() {
        let index =
            |url: &str| json!({"paths": {"apis/x.io/v1": {"serverRelativeURL": url}, "apis/y.io/v1": {}}});
        let url = "/openapi/v3/apis/x.io/v1?hash=A";
        assert_eq!(openapi_v3_url(&remote(), &index(url)).as_deref(), Some(url));
        assert_eq!(openapi_v3_url(&remote(), &index("https://example.com/x")), None);
        assert_eq!(openapi_v3_url(&remote(), &json!({})), None);
    }

    #[test]
    fn definitions_that_differ_stay_apart() {
        let to = |name: &str| json!({"$ref": format!("{DEFINITIONS}{name}")});
        let document = json!({
            "paths": {"/apis/x.io/v1/things": {"get": to("Thing")}, "/apis/x.io/v1beta1/things": {}, "/healthz": {}},
            "definitions": {"Thing": {"properties": {"metadata": to("io.k8s.api.Meta"), "next": to("Thing")}},
                "io.k8s.api.Meta": {"type": "object"}, "Other": {}},
        });
        let mut merged = json!({"paths": {}, "definitions": {}});
        merge_part(&mut merged, extract_part(&remote(), &document));
        let thing = json!({"properties": {"metadata": to("io.k8s.api.Meta_v2"), "next": to("Thing")}});
        let wanted = json!({
            "paths": {"/apis/x.io/v1/things": {"get": to("Thing")}},
            "definitions": {"Thing": thing, "io.k8s.api.Meta_v2": {"type": "object"}},
        });
        assert_eq!(merged, wanted);
        // Merging the same definition again changes nothing; a different one of that name is added beside it.
        merge_part(&mut merged, extract_part(&remote(), &json!({"paths": {}, "definitions": {}})));
        assert_eq!(merged, wanted);
        let other =
            json!({"paths": {"/apis/x.io/v1/cells": {"get": to("Thing")}}, "definitions": {"Thing": {}}});
        merge_part(&mut merged, extract_part(&remote(), &other));
        assert_eq!(merged["paths"]["/apis/x.io/v1/cells"]["get"], to("Thing_v2"));
        assert_eq!(merged["definitions"]["Thing_v2"], json!({}));
    }
}
