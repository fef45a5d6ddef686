//! The last stage: encodes the result of a verb in the shape and format that the client negotiated.
//!
//! Plain JSON is sent as stored, with the `resourceVersion` spliced in. Protobuf and tables are written from the
//! stored bytes too. Only other versions and YAML decode the object.
//!
//! It does not route, and writes no object.

mod audited;
mod chunks;
pub mod encode;
mod error_limits;
mod events;
pub mod indent;
mod list;
mod protobuf;
mod reduced_pods;
mod shared;
mod table;
mod warning_limits;
pub mod websocket;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use api_machinery::clock::Clock;
use api_machinery::negotiate::{Media, Transform};
use api_machinery::status::ApiError;
use bytes::BytesMut;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};

use self::encode::{add_warnings, bytes_response, new_response, value_response};
use self::events::EventRenderer;
pub use self::list::LongListLimiter;
use self::protobuf::ProtobufEncoder;
use self::shared::SharedEncodings;
use crate::call::ResourceCall;
use crate::call::negotiate::Accept;
use crate::conversion::Converter;
use crate::limits::memory::{MemoryBudgets, Tenant};
use crate::registry::last_known::Freshness;
use crate::registry::{Content, Reply};
use crate::storage::watch::{Cache, CachedObject, WatchPlan, watch_body};
use crate::types::body::with_guard;
use crate::types::lifecycle::Lifecycle;
use crate::types::{Body, Permit};

/// The memory of an open watch, besides its request and its initial events.
const WATCH_STATE_BYTES: usize = 8 << 10;
/// A watch keeps its query, and its selectors both as text and parsed.
const QUERY_GROWTH: usize = 32;

/// Turns the results of verbs into HTTP responses.
pub struct Responder {
    pub converter: Arc<Converter>,
    pub cache: Arc<Cache>,
    pub long_lists: LongListLimiter,
    pub encodings: Arc<SharedEncodings>,
    pub memory: Arc<MemoryBudgets>,
    pub clock: Clock,
    pub lifecycle: Arc<Lifecycle>,
}

impl Responder {
    fn protobuf(&self, call: &ResourceCall) -> Option<ProtobufEncoder> {
        ProtobufEncoder::for_call(call, &self.encodings.messages, &self.memory)
    }
}

/// Encodes a result. The permit is released once the headers are ready, since clients read bodies at their own pace.
/// Proxied streams keep theirs, which counts against the stream limit; long lists have their own limit.
pub async fn send(
    responder: &Responder,
    call: &ResourceCall,
    reply: Reply,
    permit: Permit,
) -> Result<Response<Body>, ApiError> {
    let Reply { code, warnings, freshness, mut content } = reply;
    if reduced_pods::applies_to(call) {
        Box::pin(reduced_pods::reduce_content(&mut content)).await;
    }

    let mut response = match content {
        Content::Object(object) => {
            if object.size() > shared::MAX_COPIED_BYTES {
                let waiting = responder.memory.outbox.wait_for_capacity(Tenant::of(&call.user));
                Box::pin(waiting).await;
            }
            let converted = responder.converter.to_requested_version(call, vec![object]).await?;
            audited::record_object(&responder.clock, call, &converted[0]);
            object_response(responder, call, &converted[0])?
        }
        Content::Value(mut value) => {
            if call.accept.transform == Transform::Table && call.info.subresource == "scale" {
                value = table::scale_table(&responder.clock, call, &value);
            }
            audited::record_value(&value);
            value_response(&value, call.accept)?
        }
        Content::Json(bytes) => bytes_response(bytes, Accept { format: Media::Json, ..call.accept }),
        Content::List(page) => {
            if crate::types::telemetry::audits_at(audit::Level::RequestResponse) {
                Box::pin(audited::record_list(&responder.converter, &responder.clock, call, &page)).await?;
            }
            Box::pin(list::list(responder, call, page)).await?
        }
        Content::Watch(plan) => watch_response(responder, call, *plan)?,
        Content::Whole(response) => response.map(|body| with_guard(body, permit)),
    };

    audited::record_outcome(call, code);
    if code != StatusCode::OK {
        *response.status_mut() = code;
    }
    add_warnings(&mut response, call.deprecation.as_slice());
    add_warnings(&mut response, &warnings);
    if freshness == Freshness::LastKnown {
        mark_as_last_known(&mut response);
    }
    Ok(response)
}

/// People read the warning, and programs the header.
fn mark_as_last_known(response: &mut Response<Body>) {
    let warning = "the store has no quorum: this is the last known state and may be out of date";
    add_warnings(response, &[warning.to_owned()]);
    response.headers_mut().insert(api_machinery::last_known::HEADER, http::HeaderValue::from_static("true"));
}

fn object_response(
    responder: &Responder,
    call: &ResourceCall,
    object: &Arc<CachedObject>,
) -> Result<Response<Body>, ApiError> {
    if table::is_plain(call) && call.accept.format == Media::Json {
        let mut out = BytesMut::with_capacity(object.size() + 64);
        object.write_json(&mut out);
        return Ok(bytes_response(out.freeze(), call.accept));
    }

    let _decoding = responder.memory.lock_large_decode(&object.packed);
    if let Some(bytes) = responder.protobuf(call).and_then(|protobuf| protobuf.response(object)) {
        return Ok(bytes_response(bytes, call.accept));
    }

    let value = table::decode_as_requested(call, object)?;
    let value = match call.accept.transform {
        Transform::None => value,
        Transform::Table => table::build_table(&responder.clock, call, std::slice::from_ref(&value), None),
        Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
            table::metadata_of(call, &value)
        }
    };
    value_response(&value, call.accept)
}

fn watch_response(
    responder: &Responder,
    call: &ResourceCall,
    plan: WatchPlan,
) -> Result<Response<Body>, ApiError> {
    let format = call.accept.format;
    if format == Media::Yaml {
        return Err(ApiError::not_acceptable(&["application/json", "application/json;stream=watch"]));
    }

    // Headers may be large, and would keep the connection's read buffer alive.
    let mut watch_call = call.clone();
    watch_call.call.headers = http::HeaderMap::new();
    watch_call.call.target = http::Uri::default();
    let render = Arc::new(EventRenderer {
        converter: responder.converter.clone(),
        memory: responder.memory.clone(),
        clock: responder.clock.clone(),
        call: watch_call,
        sharing: responder.encodings.for_call(call),
        protobuf: responder.protobuf(call).map(Box::new),
        rows: table::row_writer(call),
        reduces_pods: reduced_pods::applies_to(call),
        sent_columns: AtomicBool::new(false),
    });

    let state_bytes = WATCH_STATE_BYTES + call.target.query().map_or(0, str::len) * QUERY_GROWTH;
    let admit = |objects: usize| {
        responder.memory.open_stream(Tenant::of(&call.user), state_bytes + objects * size_of::<usize>())
    };
    let request = plan.into_request(responder.cache.clone(), render, responder.lifecycle.shutdown.clone());
    let mut response = new_response(format, watch_body(request, admit)?);
    if format == Media::Protobuf {
        let media = HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch");
        response.headers_mut().insert(CONTENT_TYPE, media);
    }
    Ok(response)
}
