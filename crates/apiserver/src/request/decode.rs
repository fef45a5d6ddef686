//! The decoding stage: a bounded body becomes a value under the resource's schema.
//!
//! Unknown and duplicate fields and wrong types are found here, before any rule of a kind sees the object.

use std::sync::Arc;

use api_machinery::decode::{self, Decoded, Format};
use api_machinery::field::Errors;
use api_machinery::negotiate::PROTOBUF;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::structural::{self, Checks, FieldValidation};
use api_machinery::{meta, normalize};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderName};
use http_body_util::BodyExt;
use serde_json::Value;

use super::redact;
use super::route::ResourceCall;
use crate::types::RequestBody;

/// Warnings that are sent at most.
pub const MAX_WARNINGS: usize = 50;

/// A body that was read whole.
#[derive(Clone, Debug)]
pub struct Body {
    /// The bytes.
    pub bytes: Bytes,
    /// The media type in lower case without parameters, or empty.
    pub media: String,
}

/// Reads a body up to a limit.
pub async fn read(headers: &HeaderMap, mut body: RequestBody, limit: usize) -> Result<Body, ApiError> {
    let announced = header(headers, &CONTENT_LENGTH).parse::<usize>().unwrap_or(0);
    if announced > limit {
        return Err(ApiError::body_too_large(limit));
    }
    let media = header(headers, &CONTENT_TYPE).split(';').next().unwrap_or_default();
    let media = media.trim().to_ascii_lowercase();
    let mut bytes = BytesMut::with_capacity(announced);
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| ApiError::bad_request(format!("the body could not be read: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() + data.len() > limit {
            return Err(ApiError::body_too_large(limit));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(Body { bytes: bytes.freeze(), media })
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn format(body: &Body) -> Result<Format, ApiError> {
    api_machinery::negotiate::content_type(Some(&body.media))
}

/// An object of the call's resource, in the form in which it is stored.
pub fn object(
    call: &ResourceCall,
    body: &Body,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let resource = &*call.resource;
    let decoded = match body.media.as_str() {
        PROTOBUF => Decoded { value: api_protobuf::object(&body.bytes, resource)?, findings: Vec::new() },
        _ => decode::decode(format(body)?, &body.bytes, Some(resource.schema.view()))
            .map_err(|error| redact::syntax_error(resource, error))?,
    };
    let mut value = decoded.value;
    must_be_object(&value)?;
    check_kind(resource, &mut value)?;
    warnings.extend(validation.judge(decoded.findings, &resource.kind, &resource.version)?);
    Ok(call.to_stored(checked(resource, value)?))
}

/// A changed object: pruned and checked as a decoded one is.
pub fn structured(
    resource: &Resource,
    value: Value,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let (value, findings) = pruned(resource, value)?;
    warnings.extend(validation.judge(findings, &resource.kind, &resource.version)?);
    checked(resource, value)
}

/// An object without what its kind does not know, and what that was.
pub fn pruned(resource: &Resource, mut value: Value) -> Result<(Value, Vec<String>), ApiError> {
    must_be_object(&value)?;
    // The managedFields of an object that an older version stored may be too deep. They are checked before the commit.
    let managed_fields =
        value.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields")).map(Value::take);
    if decode::is_too_deep(&value) {
        return Err(ApiError::bad_request(decode::DecodeError::TooDeep.to_string()));
    }
    if let Some(managed_fields) = managed_fields {
        value["metadata"]["managedFields"] = managed_fields;
    }
    let findings = structural::prune(&mut value, resource.schema.view());
    Ok((value, findings))
}

/// The normal form of an object without unknown fields, if its fields have the right types.
pub fn checked(resource: &Resource, mut value: Value) -> Result<Value, ApiError> {
    normalize::object(resource, &mut value);
    types(resource, &value)?;
    Ok(value)
}

/// An object of some other kind than the resource's, such as `DeleteOptions`.
pub fn untyped(body: &Body) -> Result<Value, ApiError> {
    if body.media == PROTOBUF {
        return api_protobuf::any(&body.bytes);
    }
    let decoded = decode::decode(format(body)?, &body.bytes, None)?;
    must_be_object(&decoded.value)?;
    Ok(decoded.value)
}

/// A merge patch or strategic merge patch, in which `null` means something, and what is wrong with its fields.
pub fn patch_object(body: &Body) -> Result<(Value, Vec<String>), ApiError> {
    let decoded = decode::json(&body.bytes, None)?;
    must_be_object(&decoded.value)?;
    Ok((decoded.value, decoded.findings))
}

/// Refuses anything but an object.
pub fn must_be_object(value: &Value) -> Result<(), ApiError> {
    if value.is_object() {
        return Ok(());
    }
    Err(ApiError::bad_request("the body of the request must be an object"))
}

/// The body must be of the path's kind; what it does not say is filled in.
fn check_kind(resource: &Resource, value: &mut Value) -> Result<(), ApiError> {
    let expected = resource.api_version();
    let (version, kind) = (meta::api_version(value), meta::kind(value));
    if !version.is_empty() && version != expected {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    if !kind.is_empty() && kind != resource.kind {
        return Err(ApiError::bad_request(format!(
            "{kind} in version {:?} cannot be handled as a {}: the path is for another kind",
            resource.version, resource.kind
        )));
    }
    value["apiVersion"] = expected.into();
    value["kind"] = resource.kind.as_ref().into();
    Ok(())
}

fn types(resource: &Resource, value: &Value) -> Result<(), ApiError> {
    let (schema, mut errors) = (resource.schema.view(), Errors::new());
    match resource.defined {
        // Of a custom resource everything else is judged with its values, when admission has had its say.
        Some(_) => structural::validate_field(value, schema, "metadata", Checks::BUILT_IN, &mut errors),
        None => structural::validate(value, schema, Checks::BUILT_IN, &mut errors),
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(&resource.group, &resource.kind, meta::name(value), errors))
}

/// Fills in what the schema and then the kind's own rule say, and keeps the object in its normal form.
pub fn default(resource: &Resource, object: &mut Value) {
    normalize::with_defaults(resource, object);
}

/// A stored object as this release would have stored it. Updates are compared with this, so that what an earlier release
/// kept or left out is not taken for a change.
pub fn stored(resource: &Resource, object: Arc<Value>) -> Arc<Value> {
    let mut object = Arc::unwrap_or_clone(object);
    if resource.defined.is_some() {
        // It got the defaults of its CRD when it was read.
        normalize::object(resource, &mut object);
    } else {
        default(resource, &mut object);
    }
    Arc::new(object)
}
