//! Which writes go into the history, and who may read it.
//!
//! `GET …/NAME?history=true` is authorized as a `get` of the object, whether or not that still exists. On a collection,
//! the parameter selects the deletions of its objects, and is authorized as a `list`.

use api_machinery::status::ApiError;
use api_machinery::{clock, meta};
use bytes::Bytes;
use http::header::USER_AGENT;
use jiff::Timestamp;
use serde_json::Value;

use super::context::Registry;
use super::reply::Reply;
use crate::authz::node::NODES_GROUP;
use crate::call::ResourceCall;
use crate::history::{HistoryQuery, HistoryScope, ObjectChange};
use crate::limits;
use crate::types::{Decision, Lookup, RequestInfo};
use crate::watch::CachedObject;

/// Resources that change all the time by design.
const NEVER_RECORDED: [(&str, &str); 2] = [("", "events"), ("coordination.k8s.io", "leases")];
/// Resources that are the status of others when components write them.
const DERIVED: [(&str, &str); 4] = [
    ("", "endpoints"),
    ("discovery.k8s.io", "endpointslices"),
    ("resource.k8s.io", "resourceslices"),
    ("storage.k8s.io", "csistoragecapacities"),
];
const MAX_MANAGER_CHARS: usize = 128;

fn is_one_of(resources: &[(&str, &str)], call: &ResourceCall) -> bool {
    resources.contains(&(&*call.stored.group, &*call.stored.plural))
}

/// Whether the writes of this request are recorded.
pub fn is_recorded(registry: &Registry, call: &ResourceCall) -> bool {
    let is_churn =
        || is_one_of(&NEVER_RECORDED, call) || (is_one_of(&DERIVED, call) && limits::is_system(&call.user));
    registry.history.is_some() && !is_churn()
}

/// Whether an update changes anything but the status and the bookkeeping of the server.
pub fn is_notable(call: &ResourceCall, new: &Value, old: &Value) -> bool {
    let metadata = |object| {
        let fields = meta::metadata(object).into_iter().flatten();
        fields.filter(|(key, _)| !matches!(key.as_str(), "managedFields" | "generation"))
    };
    let rest = |object| {
        let fields = Value::as_object(object).into_iter().flatten();
        fields.filter(|(key, _)| !matches!(key.as_str(), "metadata" | "status"))
    };
    metadata(new).ne(metadata(old)) || (call.info.subresource != "status" && rest(new).ne(rest(old)))
}

/// Records a committed write of the object with this key in the store.
pub fn record(
    registry: &Registry,
    call: &ResourceCall,
    key: &str,
    revision: u64,
    before: Option<&CachedObject>,
    after: Option<&Bytes>,
) {
    let Some(history) = registry.history.as_ref().filter(|_| is_recorded(registry, call)) else { return };
    let program = || call.headers.get(USER_AGENT)?.to_str().ok()?.split('/').next();
    let manager = call.query.get("fieldManager").or_else(program).unwrap_or_default();
    history.record(ObjectChange {
        key: key.to_owned(),
        revision,
        time: registry.clock.now(),
        user: call.user.name.clone(),
        manager: manager.chars().take(MAX_MANAGER_CHARS).collect(),
        before: before.map(|object| (object.revision, object.bytes())),
        after: after.cloned(),
    });
}

/// Serves the history of an object, or the deletions in a collection.
pub async fn read(registry: &Registry, call: &ResourceCall) -> Result<Reply, ApiError> {
    let (group, plural) = call.group_and_plural();
    let history =
        registry.history.as_ref().ok_or_else(|| ApiError::bad_request("this server keeps no history"))?;
    if is_one_of(&NEVER_RECORDED, call) {
        return Err(ApiError::bad_request(format!("no history is kept of {plural}")));
    }
    // A node may read a Secret for the sake of its present pods only.
    if call.user.in_group(NODES_GROUP) {
        return Err(ApiError::forbidden(group, plural, &call.info.name, "nodes may not read the history"));
    }
    let below_revision = match call.query.get("continue").filter(|token| !token.is_empty()) {
        Some(token) => token.parse().map_err(|_| ApiError::bad_request("invalid continue token"))?,
        None => u64::MAX,
    };
    let above_revision = match call.query.get("sinceRevision") {
        Some(text) => text.parse().map_err(|_| ApiError::bad_request("sinceRevision must be a revision"))?,
        None => 0,
    };
    let query = HistoryQuery {
        scope: scope(call)?,
        above_revision,
        not_before: visible_since(registry, call).await?,
        below_revision,
        is_confidential: (group, plural) == ("", "secrets")
            || registry.backend.store.is_encrypted(&call.store_key()),
    };
    history.read(query).await.map(Reply::json)
}

fn scope(call: &ResourceCall) -> Result<HistoryScope, ApiError> {
    if call.info.verb != "list" {
        return Ok(HistoryScope::Object(call.store_key()));
    }
    // A list may have been authorized for the selected objects only, and the history is not filtered.
    if !call.info.label_selector.is_empty() || !call.info.field_selector.is_empty() {
        return Err(ApiError::bad_request("the history of a collection does not support selectors"));
    }
    // Without a name, the key ends with the slash after the resource or the namespace.
    Ok(HistoryScope::DeletionsBelow(call.store_key()))
}

/// A permission in a namespace does not extend to an earlier namespace of the same name, which may have been another
/// tenant's.
async fn visible_since(registry: &Registry, call: &ResourceCall) -> Result<Timestamp, ApiError> {
    if call.namespace.is_empty() {
        return Ok(Timestamp::MIN);
    }
    let everywhere = RequestInfo { namespace: String::new(), ..call.info.clone() };
    if registry.gate.authorize(&call.user, &everywhere).await? == Decision::Allow {
        return Ok(Timestamp::MIN);
    }
    registry.cache.wait_until_fresh().await?;
    let namespace = registry.cache.get("", "namespaces", "", &call.namespace).await?;
    let created =
        namespace.and_then(|namespace| clock::parse(namespace["metadata"]["creationTimestamp"].as_str()?));
    Ok(created.unwrap_or(Timestamp::MAX))
}
