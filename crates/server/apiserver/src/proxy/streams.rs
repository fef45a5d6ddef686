//! `exec`, `attach` and `portforward`: authorization, options, and the kubelet URL of the stream.

use api_client::path::escape;
use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::{Value, json};

use super::kubelet::KubeletClient;
use super::log::{query_of, select_container};
use super::target::{BackendRequest, Target};
use crate::auth::authz;
use crate::call::ResourceCall;
use crate::call::query::Query;
use crate::storage::watch::Cache;
use crate::types::{Gate, Lookup, RequestInfo};

/// The options of `exec` and `attach`, each with its name in the kubelet's API.
const KUBELET_FLAGS: [(&str, &str); 4] =
    [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];

pub fn is_stream(subresource: &str) -> bool {
    matches!(subresource, "exec" | "attach" | "portforward")
}

/// Whether a request is exempt from the request timeout.
pub fn is_long_running(info: &RequestInfo) -> bool {
    info.verb == "watch"
        || matches!(info.subresource.as_str(), "log" | "proxy")
        || is_stream(&info.subresource)
}

/// Opening a stream requires `create` whatever the method, since WebSockets begin with GET.
pub(super) async fn authorize(gate: &dyn Gate, call: &ResourceCall) -> Result<(), ApiError> {
    if call.info.verb == "create" {
        return Ok(());
    }
    let info = RequestInfo { verb: "create".to_owned(), ..call.info.clone() };
    authz::require(gate, &call.user, &info).await
}

/// The options of a stream, as admission sees them.
pub fn options(call: &ResourceCall, kind: &str) -> Result<Value, ApiError> {
    let query = &call.query;
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if call.info.subresource == "portforward" {
        let ports = query.integers("ports")?;
        if !ports.is_empty() {
            options["ports"] = ports.into();
        }
        return Ok(options);
    }

    for field in ["stdin", "stdout", "stderr", "tty"] {
        if query.flag(field) {
            options[field] = true.into();
        }
    }
    if let Some(name) = query.get("container").filter(|name| !name.is_empty()) {
        options["container"] = name.into();
    }
    if call.info.subresource == "exec" {
        options["command"] = query.all("command").collect::<Vec<_>>().into();
    }
    Ok(options)
}

/// The inverse of [`options`], for those that mutating admission has changed.
pub(super) fn to_query(options: &Value) -> Result<Query, ApiError> {
    let mut pairs = Vec::new();
    for field in ["stdin", "stdout", "stderr", "tty", "container", "command", "ports"] {
        let values = match &options[field] {
            Value::Null => continue,
            Value::Array(values) => values.as_slice(),
            value => std::slice::from_ref(value),
        };
        for value in values {
            pairs.push((field, value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
        }
    }
    Query::parse(query_of(&pairs).trim_start_matches('?'))
}

/// The kubelet and URL of a stream.
pub(super) async fn resolve(
    cache: &Cache,
    kubelets: &KubeletClient,
    call: &ResourceCall,
) -> Result<BackendRequest, ApiError> {
    let name = &call.info.name;
    let pod = cache.get("", "pods", &call.namespace, name).await?;
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", name))?;
    let namespace = escape(meta::namespace(&pod));
    let name = escape(meta::name(&pod));

    let query = &call.query;
    let mut pairs: Vec<(&str, String)> = Vec::new();
    let path = if call.info.subresource == "portforward" {
        pairs.extend(query.integers("ports")?.iter().map(|port| ("port", port.to_string())));
        format!("/portForward/{namespace}/{name}")
    } else {
        let container = escape(&select_container(call, &pod)?).into_owned();
        for (field, parameter) in KUBELET_FLAGS {
            if query.flag(field) {
                pairs.push((parameter, "1".to_owned()));
            }
        }
        if call.info.subresource == "exec" {
            pairs.extend(query.all("command").map(|argument| ("command", argument.to_owned())));
        }
        format!("/{}/{namespace}/{name}/{container}", call.info.subresource)
    };

    let kubelet = kubelets.of_pod(&pod).await?;
    Ok(BackendRequest {
        target: Target::Kubelet(kubelet),
        path_and_query: format!("{path}{}", query_of(&pairs)),
    })
}
