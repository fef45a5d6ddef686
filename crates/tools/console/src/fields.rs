//! The editor's reference of fields, from the cluster's OpenAPI documents. As with `kubectl explain`, one level at a time.

use anyhow::{Context as _, Result};
use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;

use crate::api;
use crate::cluster::Cluster;
use crate::location::Location;

/// References and lists can form cycles.
const MAX_INDIRECTIONS: usize = 8;

/// The fields below the query's `path` in its `resource`.
pub async fn describe(cluster: &Cluster, query: &Location) -> Result<Markup> {
    let resource = cluster.resource(query.get("resource"))?;
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let document =
        api::get(&cluster.session.client, &format!("/openapi/v3/{root}/{}", resource.api_version)).await?;

    let mut schemas = document["components"]["schemas"].as_object().into_iter().flat_map(|all| all.values());
    let is_wanted = |kind: &Value| kind["kind"] == resource.kind && kind.str_field("group") == resource.group;
    let found =
        schemas.find(|schema| schema.array_field("x-kubernetes-group-version-kind").iter().any(is_wanted));
    let mut schema = found.context("the cluster publishes no schema of this kind")?;
    for name in query.get("path").split_whitespace() {
        schema = resolve_element(&document, &schema["properties"][name]);
    }

    Ok(html! {
        @for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            @let inner = resolve_element(&document, field);
            @let children = query.with("path", &format!("{} {name}", query.get("path")));
            details data-fields=[inner["properties"].is_object().then_some(children)] {
                summary {
                    code { (name) } " " (field["type"].as_str().unwrap_or(inner.str_field("type")))
                    @if schema.array_field("required").iter().any(|required| required == name) { ", required" }
                }
                p { (field["description"].as_str().unwrap_or(inner.str_field("description"))) }
            }
        }
    })
}

/// Follows references, and steps into lists.
fn resolve_element<'a>(document: &'a Value, mut schema: &'a Value) -> &'a Value {
    for _ in 0..MAX_INDIRECTIONS {
        let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str());
        let referenced = reference.and_then(|reference| document.pointer(reference.trim_start_matches('#')));
        let Some(inner) = referenced.or(schema.get("items")) else { break };
        schema = inner;
    }
    schema
}
