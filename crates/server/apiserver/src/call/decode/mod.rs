//! Decodes a request body of bounded size against the resource's schema.
//!
//! Unknown fields, duplicate fields and wrong types are detected here, before any rule of a kind sees the object.

pub mod redact;

use std::sync::Arc;

use api_machinery::apply::Tracked;
use api_machinery::decode::{self, DecodeError, Decoded, Format};
use api_machinery::empty_fields::EmptyFields;
use api_machinery::field::{Errors, Path};
use api_machinery::negotiate::PROTOBUF;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::structural::{self, Checks, FieldValidation};
use api_machinery::{meta, normalize, unmarshal};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderName};
use serde_json::Value;

use crate::call::ResourceCall;
use crate::limits::memory::{self, Claim, Reservation, Tenant, Uploads, estimate};
use crate::types::RequestBody;
use crate::types::telemetry;

/// The limit on warnings in one response.
pub const MAX_WARNINGS: usize = 50;
/// Defaults of up to this size need no reservation of their own.
pub const SMALL_DEFAULTS_BYTES: usize = 256 << 10;
/// The Go type into which upstream first decodes a body, as its errors name it.
const GO_TYPE_META: &str =
    r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;

/// A request body that was read completely.
#[derive(Debug)]
pub struct Body {
    pub bytes: Bytes,
    /// The media type in lower case without parameters, or empty.
    pub media: String,
    /// The limit on its memory as a value, if it might exceed that.
    pub max_decoded_bytes: Option<usize>,
    /// The memory reserved for all values decoded from the body.
    pub reservation: Reservation,
    _upload: Option<Claim>,
}

impl Body {
    pub fn is_json(&self) -> bool {
        self.media == "application/json"
    }

    /// A shorter form of this body, which its reservation covers.
    pub fn with_bytes(&self, bytes: Bytes) -> Body {
        let media = self.media.clone();
        let max_decoded_bytes = self.max_decoded_bytes;
        Body { bytes, media, max_decoded_bytes, reservation: Reservation::default(), _upload: None }
    }

    /// Refuses a decoded body before it is copied, if it takes too much memory.
    pub fn check_size(&self, decoded: &Value) -> Result<(), ApiError> {
        match self.max_decoded_bytes {
            Some(limit) if estimate::value(decoded) > limit => Err(memory::too_many_values(limit)),
            _ => Ok(()),
        }
    }
}

/// Reads a body that is too small to need a budget.
pub async fn read(headers: &HeaderMap, body: RequestBody, limit: usize) -> Result<Body, ApiError> {
    read_charged(&Uploads::new(usize::MAX), Tenant::default(), headers, body, limit).await
}

/// Reads a body within the budget for uploads.
pub async fn read_charged(
    uploads: &Uploads,
    tenant: Tenant,
    headers: &HeaderMap,
    body: RequestBody,
    limit: usize,
) -> Result<Body, ApiError> {
    let announced = header(headers, &CONTENT_LENGTH).parse::<usize>().unwrap_or(0);
    if announced > limit {
        return Err(ApiError::body_too_large(limit));
    }

    let media = header(headers, &CONTENT_TYPE).split(';').next().unwrap_or_default();
    let media = media.trim().to_ascii_lowercase();
    let (bytes, claim) = uploads.read(tenant, body, announced, limit).await?;
    Ok(Body { bytes, media, max_decoded_bytes: None, reservation: Reservation::default(), _upload: claim })
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn body_format(body: &Body) -> Result<Format, ApiError> {
    api_machinery::negotiate::content_type(Some(&body.media))
}

/// Decodes the body of a create or an update into the stored form. A value of the wrong type is a bad request, as in
/// upstream's typed decoders; in the result of a patch the same value is invalid (422).
pub fn object(
    call: &ResourceCall,
    body: &Body,
    old: Option<&Value>,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<(Value, EmptyFields), ApiError> {
    let resource = &*call.resource;
    let unrecognized = |error| {
        let quoted = (!redact::is_secret(resource)).then_some(&*body.bytes);
        unmarshal::unrecognized(&resource.kind, quoted, error)
    };

    let schema = Some(resource.schema.view());
    let Decoded { mut value, findings, duplicate_keys } = match body.media.as_str() {
        PROTOBUF => {
            let decoded = api_protobuf::decode_request(&body.bytes, resource)?;
            // Upstream does not validate the fields of protobuf, so even `Strict` only warns.
            if validation != FieldValidation::Ignore {
                warnings.extend(decoded.unknown_field);
            }
            Decoded { value: decoded.object, ..Decoded::default() }
        }
        _ if body_format(body)? == Format::Json => decode::json(&body.bytes, schema).map_err(unrecognized)?,
        _ => decode::yaml(&body.bytes, schema).map_err(|error| redact::syntax_error(resource, error))?,
    };

    body.check_size(&value)?;
    if !value.is_object() {
        return Err(unrecognized(DecodeError::Malformed(unmarshal::not_an_object(&value, GO_TYPE_META))));
    }
    check_kind(resource, &mut value)?;

    let kind = &resource.kind;
    let version = &resource.version;
    let (value, empty) = unmarshal_typed(resource, value, old).map_err(|why| {
        ApiError::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"))
    })?;
    warnings.extend(validation.evaluate_with_duplicate_keys(findings, duplicate_keys, kind, version)?);

    telemetry::request_object(&value, &|object| {
        // No memory is reserved for larger defaults yet.
        if size_of_defaults(resource, object, SMALL_DEFAULTS_BYTES) <= SMALL_DEFAULTS_BYTES {
            apply_defaults(resource, object);
        }
    });
    Ok(to_stored(call, value, empty))
}

/// Converts a decoded object to the stored resource. The fields of a view have other paths there.
pub fn to_stored(call: &ResourceCall, value: Value, empty: EmptyFields) -> (Value, EmptyFields) {
    (call.to_stored(value), if call.is_view() { EmptyFields::default() } else { empty })
}

/// A pruned object as Go decodes it, or the error of its decoder. [`apply_defaults`] completes the normal form.
pub fn unmarshal_typed(
    resource: &Resource,
    mut value: Value,
    old: Option<&Value>,
) -> anyhow::Result<(Value, EmptyFields)> {
    let empty = normalize::decoded(resource, &mut value);

    let conversion_error = resource.rules.conversion_error;
    // Stored data: the old object may not convert either.
    let is_new = |why: &String| old.and_then(conversion_error).as_ref() != Some(why);
    let error = unmarshal::error(resource, &value).or_else(|| conversion_error(&value).filter(is_new));
    match error {
        Some(message) => Err(anyhow::Error::msg(message)),
        None => Ok((value, empty)),
    }
}

/// The result of a server-side apply. Upstream does not prune the nulls of a custom resource from it before validation.
pub fn check_applied(resource: &Resource, value: Value) -> Result<(Value, EmptyFields), ApiError> {
    let nulls = resource.defined.is_some().then(|| EmptyFields::nulls(&value, resource.schema.view()));
    let (mut value, _) = prune_unknown(resource, value)?;
    let empty = normalize::decoded(resource, &mut value);
    check_types(resource, &value)?;
    Ok((value, nulls.unwrap_or(empty)))
}

/// A changed object: pruned and checked as a decoded one is.
pub fn prune_and_check(
    resource: &Resource,
    value: Value,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let (value, findings) = prune_unknown(resource, value)?;
    warnings.extend(validation.evaluate(findings, &resource.kind, &resource.version)?);
    normalize_and_check(resource, value)
}

/// Prunes unknown fields, and returns them as findings.
pub fn prune_unknown(resource: &Resource, mut value: Value) -> Result<(Value, Vec<String>), ApiError> {
    must_be_object(&value)?;

    // Stored data: managedFields may be too deep. They are checked before the commit.
    let managed_fields =
        value.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields")).map(Value::take);
    if decode::is_too_deep(&value) {
        return Err(ApiError::bad_request(DecodeError::TooDeep.to_string()));
    }
    if let Some(managed_fields) = managed_fields {
        value["metadata"]["managedFields"] = managed_fields;
    }

    let findings = structural::prune(&mut value, resource.schema.view());
    Ok((value, findings))
}

/// Adds the `managedFields` to an object, which a write otherwise keeps apart as text.
pub fn insert_managed_fields(object: &mut Value, managed_fields: &Tracked) -> Result<(), ApiError> {
    if !managed_fields.json.is_empty() {
        let list = serde_json::from_str(&managed_fields.json)
            .map_err(|error| ApiError::bad_request(format!("metadata.managedFields: {error}")))?;
        meta::metadata_mut(object).insert("managedFields".to_owned(), list);
    }
    Ok(())
}

/// Prunes the unknown fields of a Scale, and returns them as findings.
pub fn prune_scale(scale: &mut Value) -> Vec<String> {
    let arena = api_catalog::catalog().arena();
    let schema = arena.definition("io.k8s.api.autoscaling.v1.Scale").expect("a built-in definition");
    structural::prune(scale, arena.view(schema))
}

/// The normal form of an object without unknown fields, if its fields have the right types.
pub fn normalize_and_check(resource: &Resource, mut value: Value) -> Result<Value, ApiError> {
    normalize::object(resource, &mut value);
    check_types(resource, &value)?;
    Ok(value)
}

/// An object of some other kind than the resource's, such as `DeleteOptions`.
pub fn untyped(body: &Body, warnings: &mut Vec<String>) -> Result<Value, ApiError> {
    let value = match body.media.as_str() {
        PROTOBUF => {
            let decoded = api_protobuf::decode_any(&body.bytes)?;
            warnings.extend(decoded.unknown_field);
            decoded.object
        }
        _ => decode::decode(body_format(body)?, &body.bytes, None)?.value,
    };

    must_be_object(&value)?;
    body.check_size(&value)?;
    telemetry::request_object(&value, &|_| {});
    Ok(value)
}

/// Records a patch for the audit log. A malformed one is left out; the response has its error.
pub fn audit_patch(body: &Body, format: Format) {
    telemetry::audit(audit::Level::Request, |record| {
        if let Ok(decoded) = decode::decode(format, &body.bytes, None) {
            record.set_request_object(decoded.value);
        }
    });
}

/// A merge patch or strategic merge patch, in which `null` means something, and what is wrong with its fields.
pub fn patch_object(body: &Body) -> Result<(Value, Vec<String>), ApiError> {
    let decoded = decode::json(&body.bytes, None)?;
    if !decoded.value.is_object() {
        let why = unmarshal::not_an_object(&decoded.value, "map[string]interface {}");
        return Err(ApiError::bad_request(format!("error decoding patch: {why}")));
    }
    body.check_size(&decoded.value)?;
    Ok((decoded.value, decoded.findings))
}

pub fn must_be_object(value: &Value) -> Result<(), ApiError> {
    if value.is_object() {
        return Ok(());
    }
    Err(ApiError::bad_request("the body of the request must be an object"))
}

/// Checks `apiVersion` and `kind` against the path, and fills them in if missing.
fn check_kind(resource: &Resource, value: &mut Value) -> Result<(), ApiError> {
    let expected = resource.api_version();
    let version = meta::api_version(value);
    let kind = meta::kind(value);

    // Clients that join the group and version write the core group as `/v1`.
    let is_expected = version == expected || (version == "/v1" && expected == "v1");
    if !version.is_empty() && !is_expected {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    if !kind.is_empty() && kind != resource.kind {
        // Upstream decodes a custom resource of any kind, which then fails validation.
        if resource.defined.is_some() {
            let mut errors = Errors::new();
            errors.invalid(&Path::new("kind"), kind, format!("must be {}", resource.kind));
            return Err(ApiError::invalid(&resource.group, kind, meta::name(value), errors));
        }
        return Err(ApiError::bad_request(format!(
            "{kind} in version {:?} cannot be handled as a {}: the path is for another kind",
            resource.version, resource.kind
        )));
    }

    value["apiVersion"] = expected.into();
    value["kind"] = resource.kind.as_ref().into();
    Ok(())
}

fn check_types(resource: &Resource, value: &Value) -> Result<(), ApiError> {
    let schema = resource.schema.view();
    let mut errors = Errors::new();
    match resource.defined {
        // The rest of a custom resource is validated after admission.
        Some(_) => structural::validate_field(value, schema, "metadata", Checks::BUILT_IN, &mut errors),
        None => structural::validate(value, schema, Checks::BUILT_IN, &mut errors),
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(&resource.group, &resource.kind, meta::name(value), errors))
}

/// The memory that the defaults of a CRD add to an object; counting stops above `limit`. The defaults of built-in kinds
/// are small, and part of the estimate for a body.
pub fn size_of_defaults(resource: &Resource, object: &Value, limit: usize) -> usize {
    match resource.defined {
        Some(_) => structural::size_of_defaults(object, resource.schema.view(), estimate::value, limit),
        None => 0,
    }
}

/// Applies the defaults of the schema and then of the kind, and normalizes the object.
pub fn apply_defaults(resource: &Resource, object: &mut Value) {
    normalize::with_defaults(resource, object);
}

/// A stored object as it would be stored now.
///
/// Stored data: it may have other defaults and empty fields. Updates are compared with this, so that those are no change.
pub fn normalize_stored(resource: &Resource, object: Arc<Value>) -> Arc<Value> {
    let mut object = Arc::unwrap_or_clone(object);
    if resource.defined.is_some() {
        // It got the defaults of its CRD when it was read.
        normalize::object(resource, &mut object);
    } else {
        apply_defaults(resource, &mut object);
    }
    Arc::new(object)
}
