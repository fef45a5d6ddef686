//! DELETE of a collection. However large that is, the request holds one object at a time and a bounded response.

use std::sync::Arc;

use api_machinery::partial;
use api_machinery::status::{ApiError, Reason};

use super::context::Registry;
use super::delete::{Deletion, delete_object, propagation_warning};
use super::delete_options::DeleteOptions;
use super::intake::STORED_COPIES;
use super::list;
use super::reply::{Page, Reply};
use crate::call::ResourceCall;
use crate::call::decode::Body;
use crate::limits::memory::{Reservation, Tenant, estimate};
use crate::storage;
use crate::storage::watch::CachedObject;

/// The memory for an object's key and its abridged form in the response.
const ITEM_BYTES: usize = 400;
/// Objects that take more as a value need a reservation of their own.
const MAX_UNRESERVED_BYTES: usize = 256 << 10;
/// Admission may warn about every object.
const MAX_COLLECTED_WARNINGS: usize = 1000;
const IDENTITY: [&str; 5] =
    ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace", "/metadata/uid"];
const ABRIDGED: &str = "the deleted objects are too large for one response, so some are listed by name only";

/// Deletes each selected object, and returns the list of them.
pub async fn delete_collection(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = DeleteOptions::parse(call, body, warnings)?;
    let cache = registry.cache.resource(&call.stored).ok_or_else(ApiError::no_such_path)?;
    let memory = &registry.memory;
    let tenant = Tenant::of(&call.user);

    let (Page { objects, revision, continue_token, remaining, .. }, _) =
        list::select_page(registry, call).await?;

    let mut claim = memory.open_stream(tenant, objects.len() * ITEM_BYTES)?;
    warnings.extend(propagation_warning(call, &options));
    let keys: Vec<Box<str>> = objects.into_iter().map(|object| object.key.clone()).collect();

    let mut deleted = Vec::new();
    let mut whole_bytes = 0;
    let mut is_abridged = false;
    let mut read_error = None;
    for key in keys {
        let size = cache.get(&key).map_or(0, |object| estimate::json(&object.bytes()));
        let _memory = if size > MAX_UNRESERVED_BYTES {
            memory.reserve_more(tenant, size * STORED_COPIES).await?
        } else {
            Reservation::default()
        };

        let (namespace, name) = key.split_once('/').unwrap_or(("", &*key));
        match delete_object(registry, &call.for_object(namespace, name), &options, warnings).await {
            Ok(Deletion { object, .. }) => {
                whole_bytes += object.size();
                let fits = whole_bytes <= memory.share(32) && claim.grow(object.size());
                is_abridged |= !fits;
                deleted.push(Arc::new(if fits { object } else { abridge(call, &object)? }));
            }
            // Already deleted.
            Err(error) if error.code() == 404 => {}
            Err(error) if error.reason() == Reason::StorageReadError => read_error = Some(error),
            Err(error) => return Err(error),
        }

        warnings.truncate(MAX_COLLECTED_WARNINGS);
        // A dry run waits for nothing.
        tokio::task::coop::consume_budget().await;
    }

    if is_abridged {
        warnings.insert(0, ABRIDGED.to_owned());
    }
    // Reported last, so that one unreadable object does not keep the others from being deleted.
    if let Some(error) = read_error {
        return Err(error);
    }
    Ok(Reply::list(Page { claim: Some(claim), objects: deleted, revision, continue_token, remaining }))
}

/// An object with only what identifies it.
fn abridge(call: &ResourceCall, object: &CachedObject) -> Result<CachedObject, ApiError> {
    let mut identity = partial::read(&object.bytes(), &IDENTITY).map_err(ApiError::internal)?;
    if call.custom.is_some() {
        // A conversion webhook could not handle it.
        identity["apiVersion"] = call.resource.api_version().into();
    }
    Ok(CachedObject::new(&object.key, storage::encode(&identity)?, object.revision))
}
