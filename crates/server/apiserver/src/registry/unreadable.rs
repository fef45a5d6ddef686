//! Requests that meet a stored object that cannot be read.

use api_machinery::status::{self, ApiError};

use super::context::Registry;
use super::delete_options::DeleteOptions;
use super::reply::Reply;
use crate::auth::authz;
use crate::call::ResourceCall;
use crate::storage::watch::{Cache, CachedObject};
use crate::storage::{self, Committed, store_error};
use crate::types::RequestInfo;

/// Upstream's verb for a deletion that skips finalizers and admission.
const UNSAFE_DELETE: &str = "unsafe-delete-ignore-read-errors";

/// Deletes an object whose ordinary deletion failed with `read_error`, if that object itself is the unreadable one.
pub async fn delete(
    registry: &Registry,
    call: &ResourceCall,
    options: &DeleteOptions,
    read_error: ApiError,
) -> Result<Reply, ApiError> {
    let key = call.store_key();
    let item =
        registry.backend.store.get(&key).await.map_err(store_error)?.ok_or_else(|| call.not_found())?;
    let object = CachedObject::new(&call.key(), item.value, item.mod_revision);
    // A precondition refers to a state that the client has read, which this one is not.
    if object.value().is_some() || options.uid.is_some() || options.resource_version.is_some() {
        return Err(read_error);
    }

    let info = RequestInfo { verb: UNSAFE_DELETE.to_owned(), ..call.info.clone() };
    authz::require(&*registry.gate, &call.user, &info).await?;

    if !options.dry_run {
        let txn = storage::delete_txn(&key, object.revision);
        let txn = registry.access.with_revocation(txn, &call.stored, &call.info.name)?;
        if registry.backend.commit(txn).await? == Committed::Conflict {
            let (group, plural) = call.group_and_plural();
            return Err(ApiError::stale(group, plural, &call.info.name));
        }
        tracing::warn!(key, user = call.user.name, "deleted an unreadable object");
    }

    let warning = "the object is unreadable, so its deletion skips finalizers and admission".to_owned();
    Ok(Reply::value(status::success(read_error.details())).with_warnings(vec![warning]))
}

/// Fails if a resource is unknown only because its CRD or APIService is unreadable. A 404 would report its objects as deleted.
pub fn check_registration(caches: &Cache, info: &RequestInfo) -> Result<(), ApiError> {
    let group = &info.api_group;
    if !info.is_resource
        || !group.contains('.')
        || caches.catalog().any_version(group, &info.resource).is_some()
    {
        return Ok(());
    }

    for (registry, plural, prefix) in [
        ("apiextensions.k8s.io", "customresourcedefinitions", &info.resource),
        ("apiregistration.k8s.io", "apiservices", &info.api_version),
    ] {
        if let Some(cache) = caches.by_name(registry, plural)
            && let Some(registration) = cache.get(&format!("{prefix}.{group}"))
        {
            registration.require_readable(cache.resource())?;
        }
    }
    Ok(())
}
