//! What may be read while the store has no quorum.
//!
//! A read fails then, as upstream's does. Only an administrator who has asked for it gets the last known state.

use std::sync::Arc;

use api_machinery::last_known::{HEADER, PATH_PREFIX};
use api_machinery::status::ApiError;
use http::header::HOST;
use http::uri::Authority;
use store::StoreError;

use super::context::Registry;
use crate::auth::authz::MASTERS;
use crate::call::ResourceCall;
use crate::limits;
use crate::storage::store_error;
use crate::storage::watch::CachedObject;
use crate::types::{Decision, RequestInfo};

/// Whether a read reflects the store's latest state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Includes everything that was committed before the read, or is as old as the client's `resourceVersion` allows.
    Newest,
    /// The state when the store lost its quorum.
    LastKnown,
}

/// Waits until the cache holds everything that was committed before the request, unless that may do with the last known state.
pub async fn catch_up(registry: &Registry, call: &ResourceCall) -> Result<Freshness, ApiError> {
    match registry.last_failure.read(call, || registry.backend.store.newest_revision()).await {
        Ok(newest) => registry.cache.wait_for_revision(newest).await.map(|()| Freshness::Newest),
        Err(error) => Box::pin(fall_back(registry, call, &error)).await,
    }
}

/// The last known state of an object, for a read that the store has failed with `error`.
///
/// A miss is that error too. The object may have been created since, and clients act on "not found" whatever its warnings say.
pub async fn get(
    registry: &Registry,
    call: &ResourceCall,
    error: StoreError,
) -> Result<Arc<CachedObject>, ApiError> {
    fall_back(registry, call, &error).await?;
    let cached = registry.cache.resource(&call.stored).and_then(|cache| cache.get(&call.key()));
    cached.ok_or_else(|| store_error(error))
}

/// Keeps a server that is cut off from giving Secrets to a user whose access has ended, whatever `resourceVersion` is sent.
///
/// Nodes and the control plane must go on without a quorum, and the rights of `system:masters` cannot end.
pub async fn guard_secrets(registry: &Registry, call: &ResourceCall) -> Result<(), ApiError> {
    let is_exempt = || limits::is_system(&call.user) || call.user.in_group(MASTERS);
    // Without a `resourceVersion`, the read itself needs the store.
    let may_skip_store = || call.query.get("resourceVersion").is_some_and(|version| !version.is_empty());
    if is_secret(call) && may_skip_store() && !is_exempt() {
        registry.cache.catch_up().await?;
    }
    Ok(())
}

/// Decides whether a request goes on with the last known state, after the store has failed it with `error`.
async fn fall_back(
    registry: &Registry,
    call: &ResourceCall,
    error: &StoreError,
) -> Result<Freshness, ApiError> {
    let is_offered = registry.allows_stale_reads && matches!(error, StoreError::Unavailable(_));
    if !is_offered || call.info.verb == "deletecollection" || limits::is_system(&call.user) {
        return Err(store_error(error.clone()));
    }

    let explained = |text: &str| {
        let failure = store_error(error.clone());
        ApiError::new(failure.reason(), format!("{}. {text}", failure.message())).with_code(failure.code())
    };
    if !call.headers.contains_key(HEADER) {
        let server =
            requested_authority(call).map_or_else(|| "SERVER:6443".to_owned(), |name| name.to_string());
        return Err(explained(&format!(
            "An administrator can read the last known state with: kubectl --server=https://{server}{PATH_PREFIX} ..."
        )));
    }

    if call.user.in_group(MASTERS) {
        return Ok(Freshness::LastKnown);
    }
    // Anybody else's rights are part of the state that is out of date. They do not reach a Secret or a running workload.
    if is_secret(call) || !matches!(call.info.subresource.as_str(), "" | "status" | "scale") {
        return Err(explained("Without a quorum, this request needs the group system:masters"));
    }
    if !is_cluster_admin(registry, call).await {
        return Err(explained("Only an administrator can read the last known state"));
    }
    Ok(Freshness::LastKnown)
}

fn is_secret(call: &ResourceCall) -> bool {
    (&*call.stored.group, &*call.stored.plural) == ("", "secrets")
}

/// The host and port at which the client reaches the server, which may be those of a load balancer.
fn requested_authority(call: &ResourceCall) -> Option<Authority> {
    let from_header = || Authority::try_from(call.headers.get(HOST)?.as_bytes()).ok();
    call.target.authority().cloned().or_else(from_header)
}

/// Whether the last known rules let the user do everything. Without the store, a denial comes as an error.
async fn is_cluster_admin(registry: &Registry, call: &ResourceCall) -> bool {
    let everything = RequestInfo {
        verb: "*".to_owned(),
        api_group: "*".to_owned(),
        resource: "*".to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    };
    matches!(registry.gate.authorize(&call.user, &everything).await, Ok(Decision::Allow))
}
