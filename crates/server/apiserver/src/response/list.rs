//! Sends lists in chunks as the client reads them. In any shape, format and version, a list needs memory for one chunk
//! beyond the shared stored objects.
//!
//! The number of long lists being sent to one user is limited; a list counts until it is read or its request times out.

use std::sync::Arc;

use api_machinery::negotiate::{Media, Transform};
use api_machinery::status::ApiError;
use bytes::{Bytes, BytesMut};
use http::Response;
use http::header::{CONTENT_ENCODING, HeaderValue};
use http_body_util::{BodyExt, StreamBody};
use serde_json::Value;
use small_code::SpawnBoxed;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Responder;
use super::chunks::{CHUNK_BYTES, ListEncoder};
use super::encode::{self, Gzip, Indentation, MIN_COMPRESSED_BYTES};
use super::{reduced_pods, shared, table};
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::limits;
use crate::limits::memory::{Claim, Quota, Tenant};
use crate::registry::Page;
use crate::storage::watch::{Backlog, CachedObject};
use crate::types::lifecycle::Lifecycle;
use crate::types::{Body, BoxError};

/// Lists up to this size are sent in one chunk.
const MAX_UNCHUNKED_BYTES: usize = 64 << 10;
/// The memory of a list that is being sent, besides a pointer to each object.
const LIST_STATE_BYTES: usize = 96 << 10;
/// The memory of a compressor.
const GZIP_STATE_BYTES: usize = 384 << 10;
/// So much of a list goes through its conversion webhook before the response starts, while an error can still be sent.
const MAX_PRECONVERTED_BYTES: usize = 8 << 20;
/// The stored bytes that are converted at a time.
const CONVERSION_BATCH_BYTES: usize = 256 << 10;
/// Other tasks run after so many chunks that are mere copies, and after each that is not.
const COPIES_PER_TURN: usize = 8;

/// Limits how many long lists are being sent to each user at a time.
pub struct LongListLimiter {
    lists: Arc<Quota>,
    lifecycle: Arc<Lifecycle>,
}

impl LongListLimiter {
    pub fn new(max: usize, lifecycle: Arc<Lifecycle>) -> LongListLimiter {
        LongListLimiter { lists: Quota::new(usize::MAX, max), lifecycle }
    }

    /// Takes a permit for a long list. It is released on drop, and at the request's deadline at the latest.
    fn acquire(&self, call: &ResourceCall, tenant: Tenant) -> Result<Option<DropGuard>, ApiError> {
        if tenant.is_system {
            return Ok(None);
        }
        let permit = self.lists.claim(tenant, 1).ok_or_else(limits::too_many_requests)?;

        let ended = CancellationToken::new();
        let shutdown = self.lifecycle.shutdown.clone();
        let deadline = call.deadline;
        let guard = ended.clone().drop_guard();
        self.lifecycle.tasks.spawn_isolated(async move {
            tokio::select! {
                () = ended.cancelled() => {}
                () = shutdown.cancelled() => {}
                () = tokio::time::sleep_until(deadline) => {}
            }
            drop(permit);
        });
        Ok(Some(guard))
    }
}

pub async fn list(
    responder: &Responder,
    call: &ResourceCall,
    page: Page,
) -> Result<Response<Body>, ApiError> {
    let total_bytes: usize = page.objects.iter().map(|object| object.size() + 64).sum();
    let items = table::item_renderer(&responder.clock, call);
    let mut encoder = ListEncoder::new(call.accept.format, items, responder.memory.clone());
    encoder.protobuf = responder.protobuf(call);
    if total_bytes > MAX_UNCHUNKED_BYTES {
        return Box::pin(long_list(responder, call, page, encoder, total_bytes)).await;
    }

    let list = table::without_items(&responder.clock, call, &page);
    let objects = responder.converter.to_requested_version(call, page.objects).await?;
    let body = encode_short_list(encoder, call.accept.format, &list, &objects, total_bytes)?;
    Ok(encode::bytes_response(body, call.accept))
}

fn encode_short_list(
    mut encoder: ListEncoder,
    format: Media,
    list: &Value,
    objects: &[Arc<CachedObject>],
    estimated_bytes: usize,
) -> Result<Bytes, ApiError> {
    let tail = encoder.tail();

    // Only JSON's head does not depend on the items, which can then be written in place.
    if format == Media::Json {
        let head = encoder.head(list, 0)?;
        let mut out = BytesMut::with_capacity(head.len() + estimated_bytes + tail.len());
        out.extend_from_slice(&head);
        encoder.write_all(objects, &mut out)?;
        out.extend_from_slice(tail);
        return Ok(shared::compact(out));
    }

    let mut items = BytesMut::with_capacity(estimated_bytes);
    encoder.write_all(objects, &mut items)?;
    let head = encoder.head(list, items.len())?;
    Ok([&head[..], &items[..], tail].concat().into())
}

async fn long_list(
    responder: &Responder,
    call: &ResourceCall,
    mut page: Page,
    mut encoder: ListEncoder,
    total_bytes: usize,
) -> Result<Response<Body>, ApiError> {
    let tenant = Tenant::of(&call.user);
    let list = table::without_items(&responder.clock, call, &page);

    // Objects that are no longer stored come with their own claim, so the result of a collection delete is never refused.
    let (mut claim, permit) = match page.claim.take() {
        Some(claim) => (claim, None),
        None => {
            let permit = responder.long_lists.acquire(call, tenant)?;
            // Reduced pods are copies of this list's own.
            let copied_bytes = if reduced_pods::applies_to(call) { total_bytes } else { 0 };
            let state_bytes = LIST_STATE_BYTES + page.objects.capacity() * size_of::<usize>() + copied_bytes;
            (responder.memory.open_stream(tenant, state_bytes)?, permit)
        }
    };

    if call.info.verb == "list" && page.revision > 0 {
        let is_table = call.accept.transform == Transform::Table;
        let time = if is_table { responder.clock.now().as_second() } else { 0 };
        encoder.sharing = Some((responder.encodings.for_call(call), time));
    }
    let item_bytes = match call.accept.format {
        Media::Protobuf => protobuf_size(&encoder, &page.objects).await?,
        Media::Json | Media::Yaml => total_bytes,
    };
    responder.converter.preconvert(call, &page.objects, MAX_PRECONVERTED_BYTES).await?;

    // Compression is dropped first when memory is short.
    let compress = call.accept.gzip && total_bytes >= MIN_COMPRESSED_BYTES && claim.grow(GZIP_STATE_BYTES);
    let stream = ListStream {
        head: Some(encoder.head(&list, item_bytes)?),
        encoder,
        backlog: Some(responder.cache.retention().backlog(page.objects)),
        conversion: call.custom.is_some().then(|| (responder.converter.clone(), call.clone())),
        gzip: (compress && !call.accept.indent).then(Gzip::new),
        chunks: 0,
        _limits: (claim, permit),
    };

    let frames = futures::stream::try_unfold(stream, |mut stream| async move {
        Ok::<_, BoxError>(stream.next().await?.map(|chunk| (http_body::Frame::data(chunk), stream)))
    });
    let mut response = encode::new_response(call.accept.format, StreamBody::new(frames).boxed_unsync());
    if call.accept.indent {
        response.extensions_mut().insert(Indentation { gzip: compress });
    } else if compress {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

/// A protobuf list is prefixed with its length, so its items are measured before any is sent.
async fn protobuf_size(encoder: &ListEncoder, objects: &[Arc<CachedObject>]) -> Result<usize, ApiError> {
    let mut total_bytes = 0;
    let mut since_yield = 0;
    for object in objects {
        total_bytes += encoder.protobuf_size(object)?;
        since_yield += object.size();
        if since_yield > CHUNK_BYTES {
            since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
    Ok(total_bytes)
}

/// The body of a long list.
struct ListStream {
    head: Option<Bytes>,
    encoder: ListEncoder,
    /// `None` after the tail.
    backlog: Option<Backlog>,
    conversion: Option<(Arc<Converter>, ResourceCall)>,
    gzip: Option<Gzip>,
    chunks: usize,
    _limits: (Claim, Option<DropGuard>),
}

impl ListStream {
    /// The next bytes to send, or `None` at the end. An error aborts the response, so the client cannot take it as whole.
    async fn next(&mut self) -> Result<Option<Bytes>, BoxError> {
        loop {
            let Some(chunk) = self.next_chunk().await? else { return Ok(self.gzip.take().map(Gzip::finish)) };
            let chunk = match &mut self.gzip {
                Some(gzip) => gzip.push(&chunk),
                None => chunk,
            };
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, BoxError> {
        if let Some(head) = self.head.take() {
            return Ok(Some(head));
        }
        let Some(backlog) = &mut self.backlog else { return Ok(None) };

        self.chunks += 1;
        let is_copy = self.encoder.is_copy() && self.gzip.is_none() && self.conversion.is_none();
        if !is_copy || self.chunks.is_multiple_of(COPIES_PER_TURN) {
            tokio::task::yield_now().await;
        }

        let by_webhook = self.conversion.as_ref().is_some_and(|(_, call)| Converter::uses_webhook(call));
        let mut objects = backlog.take(if by_webhook { CONVERSION_BATCH_BYTES } else { CHUNK_BYTES })?;
        if objects.is_empty() {
            self.backlog = None;
            return Ok(Some(self.encoder.tail().into()));
        }

        if let Some((converter, call)) = &self.conversion {
            objects = converter.to_requested_version(call, objects).await.inspect_err(|error| {
                tracing::warn!(%error, path = call.info.path, "aborting a list whose objects cannot be converted");
            })?;
        }
        Ok(Some(self.encoder.chunk(&objects)?))
    }
}
