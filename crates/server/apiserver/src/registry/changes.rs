//! Which writes go into the history, and who may read it.
//!
//! `GET …/NAME?history=true` is authorized as a `get` of the object, whether or not that still exists. On a collection,
//! the parameter selects the deletions of its objects, and is authorized as a `list`. It shows the changes that were made
//! while the user had that permission, or all to a user who has the verb `history` too.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::status::ApiError;
use bytes::Bytes;
use http::header::USER_AGENT;
use serde_json::Value;

use super::context::Registry;
use super::equality::is_equal_except;
use super::past_access::RbacEvidence;
use super::reply::Reply;
use crate::auth::authn::{UNAUTHENTICATED, front_proxy};
use crate::auth::authz::node::NODES_GROUP;
use crate::auth::authz::rbac;
use crate::call::{Call, ResourceCall};
use crate::limits;
use crate::storage::keys;
use crate::storage::store_error;
use crate::storage::watch::CachedObject;
use crate::types::history::{
    CurrentNamespace, Extent, History, HistoryPeers, HistoryQuery, HistoryScope, ObjectChange, PastAccess,
    PeerRequest, THIS_SERVER, Visibility,
};
use crate::types::server_leases;
use crate::types::{ANONYMOUS, Decision, RequestInfo, UserInfo};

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
/// The permission to read changes from before one's access. It has an API group of its own, because many a team's role
/// has the verb `*` on its resources.
const HISTORY_VERB: &str = "history";
const HISTORY_GROUP: &str = "history.skiff.dev";

fn is_one_of(resources: &[(&str, &str)], call: &ResourceCall) -> bool {
    resources.contains(&(&*call.stored.group, &*call.stored.plural))
}

/// Whether the writes of this request are recorded.
pub fn is_recorded(registry: &Registry, call: &ResourceCall) -> bool {
    registry.history.is_some() && !is_churn(call)
}

fn is_churn(call: &ResourceCall) -> bool {
    is_one_of(&NEVER_RECORDED, call) || (is_one_of(&DERIVED, call) && limits::is_system(&call.user))
}

/// Whether an update changes anything but the status and the bookkeeping of the server.
pub fn is_notable(call: &ResourceCall, new: &Value, old: &Value) -> bool {
    // The records of a Namespace prove how old it is. A missing one could hide earlier changes from the namespace's users.
    if is_one_of(&[("", "namespaces")], call) && !meta::is_deleting(old) {
        return true;
    }

    // Likewise, those of roles and bindings prove since when a user has access.
    if &*call.stored.group == rbac::GROUP {
        return true;
    }

    if !is_equal_except(&new["metadata"], &old["metadata"], &["managedFields", "generation", "annotations"]) {
        return true;
    }
    if !is_equal_except(
        &new["metadata"]["annotations"],
        &old["metadata"]["annotations"],
        status_annotations(call),
    ) {
        return true;
    }
    call.info.subresource != "status" && !is_equal_except(new, old, &["metadata", "status"])
}

/// The annotations with the status of local-path volumes, for which the API has no field.
fn status_annotations(call: &ResourceCall) -> &'static [&'static str] {
    match (&*call.stored.group, &*call.stored.plural) {
        ("", "nodes") => &[pod_rules::volume_usage::USAGE, pod_rules::deleted_volumes::DELETED],
        ("", "persistentvolumeclaims") => &[pod_rules::volume_status::STATUS],
        _ => &[],
    }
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
    let Some(history) = &registry.history else { return };
    if is_churn(call) {
        return;
    }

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
    let history = require_history(registry)?;
    if is_one_of(&NEVER_RECORDED, call) {
        return Err(ApiError::bad_request(format!("no history is kept of {plural}")));
    }
    require_access_to_the_past(call)?;

    let below_revision = match call.query.get("continue").filter(|token| !token.is_empty()) {
        Some(token) => token.parse().map_err(|_| ApiError::bad_request("invalid continue token"))?,
        None => u64::MAX,
    };
    let above_revision = match call.query.get("sinceRevision") {
        Some(text) => text.parse().map_err(|_| ApiError::bad_request("sinceRevision must be a revision"))?,
        None => 0,
    };
    let scope = scope(call)?;

    let (visibility, past_access) = reach(registry, &call.user, &call.info).await?;
    let query = HistoryQuery {
        scope,
        above_revision,
        visibility,
        past_access,
        below_revision,
        is_confidential: (group, plural) == ("", "secrets")
            || registry.backend.store.is_encrypted(&call.store_key()),
    };
    let own = registry.history_turns.run(&call.user, history.read(query));
    let Some((peers, request)) = request_for_peers(registry, call).await? else {
        return own.await.map(Reply::json);
    };

    let all = Box::pin(async move { peers.read(request, own.await?).await });
    registry.peer_history_turns.run(&call.user, all).await.map(Reply::json)
}

/// Refuses the identities that may read nothing of the past.
pub fn require_access_to_the_past(call: &ResourceCall) -> Result<(), ApiError> {
    if is_limited_to_the_present(&call.user) {
        let (group, plural) = call.group_and_plural();
        let why = "nodes, bootstrap tokens and anonymous users may not read the history";
        return Err(ApiError::forbidden(group, plural, &call.info.name, why));
    }
    Ok(())
}

/// How far back a permission that the user has goes.
async fn reach(
    registry: &Registry,
    user: &UserInfo,
    permission: &RequestInfo,
) -> Result<(Visibility, Option<Arc<dyn PastAccess>>), ApiError> {
    let whole_history = whole_history_permission(permission);
    if registry.gate.authorize(user, &whole_history).await? == Decision::Allow {
        return Ok((visibility(registry, user, &whole_history).await?, None));
    }
    Ok((visibility(registry, user, permission).await?, Some(past_access(registry, user, permission)?)))
}

/// When something was recorded outside the history.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// A revision at which the object existed. It tells a namespace from an earlier one of its name.
    pub object: u64,
    /// A revision that the store had reached.
    pub record: u64,
}

/// Whether a user may see what was recorded at a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PastRead {
    Allowed,
    BeforeAccess,
    /// It belongs to an earlier namespace, so not even its existence is shown.
    OutOfScope,
}

/// For each moment, whether the user had a permission then, by the rules for the changes of the requested object.
pub async fn evaluate_past_reads(
    registry: &Registry,
    call: &ResourceCall,
    permission: &RequestInfo,
    moments: &[Moment],
) -> Result<Vec<PastRead>, ApiError> {
    let (visibility, past_access) = reach(registry, &call.user, permission).await?;
    let key = call.store_key();
    let evaluate = |extent: Extent| {
        let evaluate_moment = |moment: &Moment| {
            let change = ObjectChange {
                key: key.clone(),
                revision: moment.record,
                time: jiff::Timestamp::UNIX_EPOCH,
                user: String::new(),
                manager: String::new(),
                before: None,
                after: None,
            };
            if extent.first_revision.is_none_or(|first| moment.object < first) {
                PastRead::OutOfScope
            } else if (extent.had_access)(&change) {
                PastRead::Allowed
            } else {
                PastRead::BeforeAccess
            }
        };
        Vec::from_iter(moments.iter().map(evaluate_moment))
    };

    // The present roles and bindings usually prove it, which spares a pass over the history's files.
    let visible = evaluate(Extent {
        first_revision: match &visibility {
            Visibility::Everything => Some(0),
            Visibility::SinceCreationOf(namespace) => Some(namespace.existed_at),
            Visibility::Nothing => None,
        },
        had_access: match &past_access {
            Some(access) => access.evaluate(&mut std::iter::empty()),
            None => Box::new(|_| true),
        },
    });
    let Some(history) = &registry.history else { return Ok(visible) };
    if visible.iter().all(|read| *read == PastRead::Allowed) {
        return Ok(visible);
    }

    let query = HistoryQuery {
        scope: HistoryScope::Object(key.clone()),
        above_revision: 0,
        visibility,
        past_access,
        below_revision: u64::MAX,
        is_confidential: false,
    };
    Ok(evaluate(registry.history_turns.run(&call.user, history.extent(query)).await?))
}

/// Erases the changes of the object with this key in the store, and returns their number.
pub async fn forget(registry: &Registry, call: &Call, key: String) -> Result<u64, ApiError> {
    let erased = require_history(registry)?.forget(key.clone()).await? as u64;
    tracing::info!(user = ?call.user.name, ?key, erased, "erased the history of an object");

    match request_for_peers(registry, call).await? {
        Some((peers, request)) => peers.forget(request, erased).await,
        None => Ok(erased),
    }
}

/// `None` if this server answers alone.
async fn request_for_peers<'a>(
    registry: &'a Registry,
    call: &Call,
) -> Result<Option<(&'a dyn HistoryPeers, PeerRequest)>, ApiError> {
    let (Some(peers), Some(own)) = (&registry.history_peers, registry.access.shared_as()) else {
        return Ok(None);
    };
    if call.query.flag(THIS_SERVER) {
        return Ok(None);
    }

    // Of a repeated parameter, the first counts.
    let target =
        format!("{}?{THIS_SERVER}=true&{}", call.target.path(), call.target.query().unwrap_or_default());
    let request = http::Request::builder().method(call.method.clone()).uri(target).body(Vec::new());
    let mut request = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    front_proxy::set_impersonation_headers(&call.user, request.headers_mut())?;

    let leased = server_leases::announced(&*registry.cache, own.port()).await?;
    Ok(Some((&**peers, PeerRequest { request, leased })))
}

fn require_history(registry: &Registry) -> Result<&Arc<dyn History>, ApiError> {
    registry.history.as_ref().ok_or_else(|| ApiError::bad_request("this server keeps no history"))
}

/// Its resource is named as kubectl does it: `secrets`, `deployments.apps`.
fn whole_history_permission(read: &RequestInfo) -> RequestInfo {
    let resource = match read.api_group.as_str() {
        "" => read.resource.clone(),
        group => format!("{}.{group}", read.resource),
    };
    RequestInfo {
        verb: HISTORY_VERB.to_owned(),
        api_group: HISTORY_GROUP.to_owned(),
        resource,
        ..read.clone()
    }
}

fn past_access(
    registry: &Registry,
    user: &UserInfo,
    permission: &RequestInfo,
) -> Result<Arc<dyn PastAccess>, ApiError> {
    // No other authorizer can tell what it would have decided earlier.
    if !registry.gate.follows_rbac() {
        return Ok(Arc::new(RbacEvidence::none(user, permission)));
    }
    Ok(Arc::new(RbacEvidence::from_cache(&registry.cache, user, permission)?))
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

/// Whether this is an identity of a node, of a machine that is joining, or of nobody. Their permissions are built in, for
/// the sake of the current state: no administrator chose to show them deleted pods, earlier Secrets or users' names.
fn is_limited_to_the_present(user: &UserInfo) -> bool {
    const NAMES: [&str; 3] = [ANONYMOUS, "system:kube-proxy", "skiff:announcer"];
    const NAME_PREFIXES: [&str; 3] = ["system:node:", "system:bootstrap:", "skiff:node-network:"];
    const GROUPS: [&str; 4] = [UNAUTHENTICATED, NODES_GROUP, "system:bootstrappers", "skiff:node-network"];

    NAMES.contains(&user.name.as_str())
        || NAME_PREFIXES.iter().any(|prefix| user.name.starts_with(prefix))
        || GROUPS.iter().any(|group| user.in_group(group))
}

/// How far back a permission that the user has can go at most.
async fn visibility(
    registry: &Registry,
    user: &UserInfo,
    permission: &RequestInfo,
) -> Result<Visibility, ApiError> {
    // A Namespace is cluster-scoped, but a RoleBinding inside it can grant access to it.
    let name = &permission.namespace;
    let everywhere = RequestInfo { namespace: String::new(), ..permission.clone() };
    if name.is_empty() || registry.gate.authorize(user, &everywhere).await? == Decision::Allow {
        return Ok(Visibility::Everything);
    }

    let store = &registry.backend.store;
    let key = keys::prefix_of("", "namespaces") + name;
    let Some(item) = store.get(&key).await.map_err(store_error)? else { return Ok(Visibility::Nothing) };
    let namespace = CachedObject::new(name, item.value, item.mod_revision).value();
    let namespace =
        namespace.ok_or_else(|| ApiError::internal(format_args!("the namespace {name:?} is unreadable")))?;

    // With several servers, this one's history may have no record of the namespace. They use etcd, which knows.
    let created_at = store.create_revision(&key).await.map_err(store_error)?;
    Ok(Visibility::SinceCreationOf(CurrentNamespace {
        key,
        uid: meta::uid(&namespace).to_owned(),
        existed_at: created_at.unwrap_or(item.mod_revision),
    }))
}
