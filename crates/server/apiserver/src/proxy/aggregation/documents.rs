//! Converts and merges the discovery and OpenAPI documents of aggregated API servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::client::BackendClient;
use super::remote::{BackendDiscovery, RemoteApiService};

/// The limit on resources that are republished for one version.
const MAX_RESOURCES: usize = 5000;
/// The limit on the copies of shared parameters in one version's OpenAPI paths. Further ones are omitted.
const MAX_INLINED_BYTES: usize = 8 << 20;

/// Fetches what a backend publishes besides `resource_list`, its response to the probe. A document that it fails to serve keeps
/// its last content.
pub async fn fetch_all(
    client: &BackendClient,
    remote: &RemoteApiService,
    resource_list: Bytes,
) -> BackendDiscovery {
    let list: Value = untrusted_json::from_slice(&resource_list).unwrap_or_default();
    // It holds a share of the budget that the other responses need.
    drop(resource_list);
    let mut state = remote.discovery_state();
    let (groups, index) = tokio::join!(fetch(client, remote, "/apis"), fetch(client, remote, "/openapi/v3"));

    let mut resources = groups.and_then(|groups| published_resources(remote, &groups));
    if resources.is_none() && list.is_object() {
        resources = Some(to_aggregated_resources(remote, &list));
    }
    state.stale = resources.is_none();
    state.resources = resources.or(state.resources);

    // The v2 document is large, and changes together with the hash of the v3 document.
    let mut has_same_hash = false;
    if let Some(index) = index {
        let url = openapi_v3_url(remote, &index);
        has_same_hash = url.is_some() && url == state.openapi;
        state.openapi = url;
    }
    if !(has_same_hash && state.openapi_v2.is_some())
        && let Some(document) = fetch(client, remote, "/openapi/v2").await
    {
        let OpenApiPart { paths, definitions } = extract_part(remote, &document);
        state.openapi_v2 = (!paths.is_empty())
            .then(|| json!({"paths": paths, "definitions": definitions}).to_string().into());
    }
    state
}

/// A document that a backend need not have.
async fn fetch(client: &BackendClient, remote: &RemoteApiService, path: &str) -> Option<Value> {
    let document = remote.get(client, path).await.and_then(|bytes| Ok(untrusted_json::from_slice(&bytes)?));
    if let Err(error) = &document {
        tracing::debug!(
            name = &*remote.name,
            path,
            why = error.to_string(),
            "failed to fetch a document of an aggregated API server"
        );
    }
    document.ok()
}

/// The resources of this version in a backend's own aggregated discovery.
///
/// Only known fields of the right types are kept: any other would make the whole cluster's document undecodable for clients.
fn published_resources(remote: &RemoteApiService, groups: &Value) -> Option<Value> {
    let group =
        groups.array_field("items").iter().find(|group| group["metadata"]["name"] == *remote.group)?;
    let version =
        group.array_field("versions").iter().find(|version| version["version"] == *remote.version)?;

    let resources = version["resources"].as_array()?.iter().take(MAX_RESOURCES);
    Some(resources.map(keep_discovery_fields).collect())
}

/// The well-typed fields of a resource or subresource in aggregated discovery.
fn keep_discovery_fields(entry: &Value) -> Value {
    // Old clients crash on an entry without it.
    let mut kept = json!({"responseKind": keep_kind_fields(&entry["responseKind"])});
    for (field, value) in entry.as_object().into_iter().flatten() {
        kept[field] = match field.as_str() {
            "resource" | "subresource" | "singularResource" | "scope" if value.is_string() => value.clone(),
            "verbs" | "shortNames" | "categories" => keep_strings(value),
            "subresources" => value.array_or_empty().iter().map(keep_discovery_fields).collect(),
            "acceptedTypes" => value.array_or_empty().iter().map(keep_kind_fields).collect(),
            _ => continue,
        };
    }
    kept
}

fn keep_kind_fields(kind: &Value) -> Value {
    json!({"group": kind.str_field("group"), "version": kind.str_field("version"), "kind": kind.str_field("kind")})
}

fn keep_strings(list: &Value) -> Value {
    list.array_or_empty().iter().filter(|item| item.is_string()).cloned().collect()
}

/// An `APIResourceList` as aggregated discovery has it.
fn to_aggregated_resources(remote: &RemoteApiService, list: &Value) -> Value {
    let mut all: Vec<Value> = Vec::new();
    for entry in list.array_field("resources").iter().take(MAX_RESOURCES) {
        let group = field_or(entry, "group", &remote.group);
        let version = field_or(entry, "version", &remote.version);
        let kind = json!({"group": group, "version": version, "kind": entry.str_field("kind")});
        let scope = if entry["namespaced"] == true { "Namespaced" } else { "Cluster" };
        let (resource, subresource) = match entry.str_field("name").split_once('/') {
            Some((resource, subresource)) => (resource, Some(subresource)),
            None => (entry.str_field("name"), None),
        };

        // A subresource may be listed before its resource, or without it.
        let position = all.iter().position(|known| known["resource"] == resource).unwrap_or(all.len());
        if position == all.len() {
            all.push(json!({"resource": resource, "responseKind": {}, "scope": scope, "verbs": []}));
        }
        let converted = &mut all[position];

        if let Some(name) = subresource {
            let verbs = keep_strings(&entry["verbs"]);
            let subresource = json!({"subresource": name, "responseKind": kind, "verbs": verbs});
            match converted["subresources"].as_array_mut() {
                Some(subresources) => subresources.push(subresource),
                None => converted["subresources"] = json!([subresource]),
            }
            continue;
        }

        converted["responseKind"] = kind;
        converted["singularResource"] =
            field_or(entry, "singularName", &entry.str_field("kind").to_lowercase()).into();
        for field in ["verbs", "shortNames", "categories"] {
            if entry[field].is_array() {
                converted[field] = keep_strings(&entry[field]);
            }
        }
    }
    all.into()
}

fn field_or<'a>(entry: &'a Value, field: &str, default: &'a str) -> &'a str {
    match entry.str_field(field) {
        "" => default,
        value => value,
    }
}

/// The URL of this version's OpenAPI v3 document, from the backend's index.
fn openapi_v3_url(remote: &RemoteApiService, index: &Value) -> Option<String> {
    let entry = &index["paths"][remote.path().trim_start_matches('/')];
    entry["serverRelativeURL"].as_str().filter(|url| url.starts_with('/')).map(str::to_owned)
}

/// The paths of one version in a v2 document, and the definitions that they reference.
struct OpenApiPart {
    paths: Map<String, Value>,
    definitions: Map<String, Value>,
}

fn extract_part(remote: &RemoteApiService, document: &Value) -> OpenApiPart {
    let version_path = remote.path();
    let prefix = format!("{version_path}/");
    let mut paths = Map::new();
    for (path, item) in document["paths"].as_object().into_iter().flatten() {
        if *path == version_path || path.starts_with(&prefix) {
            paths.insert(path.clone(), item.clone());
        }
    }

    let mut budget = MAX_INLINED_BYTES;
    for item in paths.values_mut() {
        inline_parameters(item, &document["parameters"], &mut budget);
        for operation in item.as_object_mut().into_iter().flat_map(Map::values_mut) {
            inline_parameters(operation, &document["parameters"], &mut budget);
        }
    }

    let definitions = referenced_definitions(&paths, document);
    OpenApiPart { paths, definitions }
}

/// The definitions that `paths` refer to, directly or through other definitions.
fn referenced_definitions(paths: &Map<String, Value>, document: &Value) -> Map<String, Value> {
    let mut unvisited: Vec<&Value> = paths.values().collect();
    let mut definitions = Map::new();
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Array(values) => unvisited.extend(values),
            Value::Object(fields) => {
                unvisited.extend(fields.values());
                if let Some(name) = referenced_name(fields)
                    && !definitions.contains_key(name)
                    && let Some(definition) = document["definitions"].get(name)
                {
                    definitions.insert(name.to_owned(), definition.clone());
                    unvisited.push(definition);
                }
            }
            _ => {}
        }
    }
    definitions
}

fn referenced_name(schema: &Map<String, Value>) -> Option<&str> {
    schema.get("$ref")?.as_str()?.strip_prefix(DEFINITIONS)
}

/// Replaces the references of a path or an operation to its document's `shared` parameters, which the merged document lacks.
fn inline_parameters(owner: &mut Value, shared: &Value, budget: &mut usize) {
    let Some(parameters) = owner.get_mut("parameters").and_then(Value::as_array_mut) else { return };
    parameters.retain_mut(|parameter| {
        let Some(name) = parameter.str_field("$ref").strip_prefix("#/parameters/") else { return true };
        if *budget == 0 {
            return false;
        }
        *parameter = shared[name].clone();
        *budget = budget.saturating_sub(parameter.to_string().len());
        parameter.is_object()
    });
}

const DEFINITIONS: &str = "#/definitions/";

/// Merges one backend's part. A definition whose name is taken by a different one is renamed.
fn merge_part(merged: &mut Value, part: OpenApiPart) {
    let OpenApiPart { mut paths, definitions } = part;
    let mut new_names = BTreeMap::new();
    for (name, definition) in &definitions {
        let is_taken = match merged["definitions"].get(name) {
            Some(known) => known != definition,
            None => is_built_in_definition(name),
        };
        if is_taken {
            new_names.insert(name.clone(), unused_name(&merged["definitions"], &definitions, name));
        }
    }

    let name_of = |name: &str| new_names.get(name).map_or(name, String::as_str).to_owned();
    let target_of = |name: &str| format!("{DEFINITIONS}{}", name_of(name));
    for item in paths.values_mut() {
        rewrite_references(item, &target_of);
    }
    for (name, mut definition) in definitions {
        rewrite_references(&mut definition, &target_of);
        merged["definitions"][name_of(&name)] = definition;
    }
    for (path, item) in paths {
        merged["paths"][path] = item;
    }
}

fn unused_name(merged: &Value, own: &Map<String, Value>, name: &str) -> String {
    let mut candidates = (2..).map(|count| format!("{name}_v{count}"));
    candidates
        .find(|candidate| merged.get(candidate).is_none() && !own.contains_key(candidate))
        .unwrap_or_default()
}

/// Points each reference to a definition at the `target_of` its name.
pub(super) fn rewrite_references(value: &mut Value, target_of: &dyn Fn(&str) -> String) {
    match value {
        Value::Array(values) => {
            for value in values {
                rewrite_references(value, target_of);
            }
        }
        Value::Object(fields) => {
            if let Some(target) = referenced_name(fields).map(target_of) {
                fields.insert("$ref".to_owned(), target.into());
            }
            for value in fields.values_mut() {
                rewrite_references(value, target_of);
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

/// The paths and definitions that the backends add to the v2 document.
pub fn merge_openapi_v2(all: &[Arc<RemoteApiService>]) -> serde_json::Result<Value> {
    let mut merged = json!({"paths": {}, "definitions": {}});
    for remote in all {
        if let Some(text) = remote.discovery_state().openapi_v2 {
            merge_part(&mut merged, extract_part(remote, &untrusted_json::from_slice(&text)?));
        }
    }
    Ok(merged)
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

    #[test]
    fn a_backend_cannot_publish_ill_typed_discovery() {
        let resources =
            json!([{"resource": "things", "scope": 1, "verbs": ["get", {}], "responseKind": {"kind": []}}]);
        let groups = json!({"items": [{"metadata": {"name": "x.io"}, "versions": [{"version": "v1", "resources": resources}]}]});

        let no_kind = json!({"group": "", "version": "", "kind": ""});
        let expected = json!([{"resource": "things", "verbs": ["get"], "responseKind": no_kind}]);
        assert_eq!(published_resources(&remote(), &groups), Some(expected));
    }

    #[test]
    fn shared_parameters_are_inlined() {
        let item = |parameter: &Value| json!({"parameters": [parameter], "get": {"parameters": [parameter]}});
        let limit = json!({"name": "limit", "in": "query"});
        let referring = item(&json!({"$ref": "#/parameters/limit-1"}));
        let document =
            json!({"paths": {"/apis/x.io/v1/things": referring}, "parameters": {"limit-1": limit}});

        assert_eq!(extract_part(&remote(), &document).paths["/apis/x.io/v1/things"], item(&limit));
    }

    #[test]
    fn a_renamed_definition_avoids_the_other_names_of_its_backend() {
        let mut merged = json!({"paths": {}, "definitions": {"Thing": 1}});
        let definitions = Map::from_iter([("Thing".to_owned(), json!(2)), ("Thing_v2".to_owned(), json!(3))]);

        merge_part(&mut merged, OpenApiPart { paths: Map::new(), definitions });
        assert_eq!(merged["definitions"], json!({"Thing": 1, "Thing_v2": 3, "Thing_v3": 2}));
    }
}
