//! The last stage: encodes the result of a verb in the shape and format that the client negotiated.
//!
//! Plain JSON is sent as stored, with the `resourceVersion` spliced in. Only other shapes and formats decode the
//! object.

pub mod encode;
mod list;
mod table;
mod type_meta;
mod warning_limits;
pub mod websocket;
mod yaml;

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::negotiate::{Media, Transform};
use api_machinery::status::ApiError;
use bytes::BytesMut;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::BodyExt;

use self::encode::{head, value_response, warn, whole};
pub use self::list::LongListLimiter;
use crate::body::held;
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::lifecycle::Lifecycle;
use crate::registry::{Answer, Content};
use crate::types::{Body, Permit};
use crate::watch::{Cache, Cached, WatchPlan, watch_body};

/// Turns the results of verbs into HTTP responses.
pub struct Responder {
    pub converter: Arc<Converter>,
    pub cache: Arc<Cache>,
    pub long_lists: LongListLimiter,
    pub clock: Clock,
    pub lifecycle: Arc<Lifecycle>,
}

/// Encodes a result. The permit is released once the headers are ready, since clients read bodies at their own pace.
/// Proxied streams keep theirs, which counts against the stream limit; long lists have their own limit.
pub async fn send(
    responder: &Responder,
    call: &ResourceCall,
    answer: Answer,
    permit: Permit,
) -> Result<Response<Body>, ApiError> {
    let Answer { code, warnings, what } = answer;
    let mut permit = Some(permit);
    let mut response = match what {
        Content::Object(object) => {
            let shown = responder.converter.shown(call, vec![object]).await?;
            one(&responder.clock, call, &shown[0])?
        }
        Content::Value(value) => value_response(&value, call.accept)?,
        Content::List(mut page) => {
            page.objects = responder.converter.shown(call, page.objects).await?;
            list::list(&responder.long_lists, &responder.clock, call, page)?
        }
        Content::Watch(plan) => watch(responder, call, *plan)?,
        Content::Whole(response) => match permit.take() {
            Some(permit) => response.map(|body| held(body, permit)),
            None => response,
        },
    };
    if code != StatusCode::OK {
        *response.status_mut() = code;
    }
    warn(&mut response, call.deprecation.as_slice());
    warn(&mut response, &warnings);
    drop(permit);
    Ok(response)
}

fn one(clock: &Clock, call: &ResourceCall, object: &Arc<Cached>) -> Result<Response<Body>, ApiError> {
    let plain = call.accept.transform == Transform::None && !call.is_view();
    if plain && call.accept.format == Media::Json {
        let mut out = BytesMut::with_capacity(object.bytes.len() + 64);
        object.write_json(&mut out);
        return Ok(whole(out.freeze(), call.accept));
    }
    let value = table::view(call, object)?;
    let value = match call.accept.transform {
        Transform::None => value,
        Transform::Table => table::table(clock, call, std::slice::from_ref(&value), None),
        Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
            table::metadata_of(call, &value)
        }
    };
    value_response(&value, call.accept)
}

fn watch(responder: &Responder, call: &ResourceCall, plan: WatchPlan) -> Result<Response<Body>, ApiError> {
    let format = call.accept.format;
    if format == Media::Yaml {
        return Err(ApiError::not_acceptable(&["application/json", "application/json;stream=watch"]));
    }
    let render = table::render(&responder.converter, &responder.clock, call);
    let body = watch_body(plan.with(responder.cache.clone(), render, responder.lifecycle.shutdown.clone()));
    if format == Media::Json {
        return Ok(head(format, body));
    }
    // Events come in whole lines.
    let body = body.map_frame(|frame| frame.map_data(|lines| api_protobuf::events(&lines)));
    let mut response = head(format, body.boxed_unsync());
    let media = HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch");
    response.headers_mut().insert(CONTENT_TYPE, media);
    Ok(response)
}
