//! Receives the body of a write, and reserves the memory that the write will take.

use api_machinery::status::ApiError;
use serde_json::Value;

use super::context::Registry;
use crate::call::ResourceCall;
use crate::call::decode::{self, Body};
use crate::limits::memory::{self, Reservation, Tenant, estimate};
use crate::types::RequestBody;

/// The copies of the sent object that a write holds: as decoded, as admitted, for a webhook, and its field set.
const SENT_COPIES: usize = 4;
/// Those of the stored object: as read, as changed, and for a webhook.
pub const STORED_COPIES: usize = 3;
/// What any write takes, with the defaults of a small object.
const BASE_BYTES: usize = 16 << 10;
/// Nodes and components do not wait for small writes, so a body and an object of this length together are not measured.
const MAX_UNMEASURED_BYTES: usize = 16 << 10;

/// Reads a body of at most `limit` bytes. It holds the memory of the write until it is dropped.
pub async fn receive(
    registry: &Registry,
    call: &ResourceCall,
    body: RequestBody,
    limit: usize,
) -> Result<Body, ApiError> {
    let memory = &registry.memory;
    let tenant = Tenant::of(&call.user);
    let mut body = decode::read_charged(&memory.uploads, tenant, &call.headers, body, limit).await?;
    let stored = if call.info.name.is_empty() {
        None
    } else {
        registry.cache.resource(&call.stored).and_then(|cache| cache.get(&call.key()))
    };

    // YAML aliases and the `copy` operation of a JSON patch can turn a short body into a large object.
    let can_multiply = body.media.ends_with("yaml") || body.media.ends_with("json-patch+json");
    let length = body.bytes.len() + stored.as_ref().map_or(0, |object| object.size());
    if tenant.is_system && !can_multiply && length <= MAX_UNMEASURED_BYTES {
        return Ok(body);
    }

    let sent_bytes = estimate::body(&body.media, &body.bytes);
    if sent_bytes > memory.max_decoded_bytes() / 4 {
        body.max_decoded_bytes = Some(memory.max_decoded_bytes());
    }

    let stored_bytes = stored.map_or(0, |object| estimate::json(&object.bytes()));
    let needed =
        BASE_BYTES + sent_bytes.saturating_mul(SENT_COPIES).saturating_add(stored_bytes * STORED_COPIES);
    body.reservation = memory.reserve(tenant, needed).await?;
    Ok(body)
}

/// Reserves the memory that the defaults of a CRD will add to an object, before they are applied.
pub async fn reserve_defaults(
    registry: &Registry,
    call: &ResourceCall,
    object: &Value,
) -> Result<Reservation, ApiError> {
    let limit = registry.memory.max_decoded_bytes();
    match decode::size_of_defaults(&call.stored, object, limit) {
        0..=decode::SMALL_DEFAULTS_BYTES => Ok(Reservation::default()),
        added if added > limit => Err(memory::too_many_values(limit)),
        added => Box::pin(registry.memory.reserve_more(Tenant::of(&call.user), added * SENT_COPIES)).await,
    }
}
