//! The registry: implements each verb once, for every resource.
//!
//! The rules of a kind come from its catalog entry. Only subresources with a protocol of their own (binding, eviction,
//! token) have a file; there is no handler per kind.
//!
//! It also allocates addresses and ends access. It knows no wire format.

pub mod access;
pub(crate) mod allocation;
mod apply;
mod binding;
mod changes;
mod context;
mod create;
mod csr_metrics;
mod delete;
mod delete_collection;
mod delete_options;
mod equality;
mod eviction;
mod field_manager;
mod intake;
mod last_failure;
pub mod last_known;
mod list;
mod owner_references;
mod past_access;
mod patch;
mod quota;
mod replace;
mod reply;
mod review;
mod schema_types;
mod sections;
mod states;
mod storable;
pub mod unreadable;
mod update;
mod validate;

use api_machinery::resource::Storage;
use api_machinery::status::ApiError;

pub use self::changes::{Moment, PastRead, evaluate_past_reads, forget, require_access_to_the_past};
pub use self::context::Registry;
pub use self::delete::delete_object;
pub use self::delete_options::DeleteOptions;
pub use self::intake::receive;
use self::last_known::Freshness;
pub use self::reply::{Content, Page, Reply};
use crate::call::decode::Body;
use crate::call::{Lens, ResourceCall, query};

pub async fn read(registry: &Registry, call: &ResourceCall) -> Result<Reply, ApiError> {
    last_known::guard_secrets(registry, call).await?;

    match (call.info.subresource.as_str(), call.info.verb.as_str()) {
        ("", "get" | "list") if call.query.flag("history") => {
            // The history is a file of this server's, so reading it would not notice a lost quorum.
            let freshness = last_known::catch_up(registry, call).await?;
            Ok(Box::pin(changes::read(registry, call)).await?.with_freshness(freshness))
        }
        ("", "list") => {
            let _span = crate::types::telemetry::span("Store list");
            list::list(registry, call).await
        }
        ("", "watch") => list::watch(registry, call).await,
        (subresource, _) => {
            let lens = Lens::of(&call.stored, subresource)?;
            get(registry, call, &lens).await
        }
    }
}

async fn get(registry: &Registry, call: &ResourceCall, lens: &Lens) -> Result<Reply, ApiError> {
    let requested = query::parse_resource_version(call.query.get("resourceVersion").unwrap_or_default())?;

    let mut freshness = Freshness::Newest;
    let _span = crate::types::telemetry::span("Store get");
    let object = match (requested, registry.cache.resource(&call.stored)) {
        // Any state that is not older than the requested one will do, so the cache can serve it.
        (Some(revision), Some(cache)) => {
            registry.cache.wait_for_revision(revision).await?;
            cache.get(&call.key())
        }
        _ => {
            let (key, store_key) = (call.key(), call.store_key());
            let read = || registry.cache.get_consistent(&call.stored, &key, &store_key);
            match registry.last_failure.read(call, read).await {
                Ok(found) => found,
                Err(error) => {
                    freshness = Freshness::LastKnown;
                    Some(Box::pin(last_known::get(registry, call, error)).await?)
                }
            }
        }
    };
    let object = object.ok_or_else(|| call.not_found())?;
    object.require_readable(&call.stored)?;

    if lens.is_whole() {
        return Ok(Reply::object(object).with_freshness(freshness));
    }
    let value = registry.converter.decode_as_requested(call, &object).await?;
    Ok(Reply::value(lens.view(&value).into_owned()).with_freshness(freshness))
}

/// Serves a create, update, patch or delete. Large and rare futures are boxed.
///
/// `warnings` are for the client whether the write succeeds or not.
pub async fn write(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    if call.resource.storage == Storage::Review {
        return Box::pin(review::review(registry, call, body, warnings)).await;
    }

    if let store::Space::Low(why) = registry.backend.store.space() {
        warnings.push(format!("the store is nearly full: {why}"));
    }

    match (call.info.subresource.as_str(), call.info.verb.as_str()) {
        ("binding", "create") => binding::bind(registry, call, body, warnings).await,
        ("eviction", "create") => Box::pin(eviction::evict(registry, call, body, warnings)).await,
        ("token", "create") => Box::pin(review::create_token(registry, call, body, warnings)).await,
        ("", "create") => create::create(registry, call, body, warnings).await,
        ("", "delete") => delete::delete(registry, call, body, warnings).await,
        ("", "deletecollection") => {
            Box::pin(delete_collection::delete_collection(registry, call, body, warnings)).await
        }
        (_, "update") => replace::replace(registry, call, body, warnings).await,
        (_, "patch") => patch::patch(registry, call, body, warnings).await,
        (subresource, _) => {
            // The error for a subresource that is not served comes first.
            Lens::of(&call.stored, subresource)?;
            Err(ApiError::method_not_allowed())
        }
    }
}
