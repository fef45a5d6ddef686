//! Converts custom resources between versions: applies the CRD's current pruning and defaults, then renames the version
//! or calls the conversion webhook.
//!
//! As upstream, everything between decoding and storing sees the request's version. A webhook may change only the
//! labels and annotations of the metadata.
//!
//! It knows no admission, and stores nothing.

mod cache;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_machinery::apply::Tracked;
use api_machinery::entropy::Entropy;
use api_machinery::field::{Errors, Path, go_quote};
use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use api_machinery::{encode, meta, structural};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use self::cache::ConversionCache;
use crate::call::ResourceCall;
use crate::egress::{Routes, webhook};
use crate::storage;
use crate::storage::crd::{Conversion, Crd, Webhook};
use crate::storage::watch::{CachedObject, Selection, batch_length};

const REVIEW: &str = "ConversionReview";
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Objects that are converted at a time.
const BATCH_SIZE: usize = 64;
/// The stored bytes of such a batch, unless it has only one object.
const BATCH_BYTES: usize = 256 << 10;
/// The memory that defaults may add to an object that was stored before its CRD had them.
const MAX_READ_DEFAULTS_BYTES: usize = 8 << 20;

/// Converts custom resources between the versions of their CRD.
pub struct Converter {
    routes: Arc<Routes>,
    entropy: Entropy,
    converted: ConversionCache,
}

impl Converter {
    pub fn new(routes: Arc<Routes>, entropy: Entropy) -> Converter {
        Converter { routes, entropy, converted: ConversionCache::default() }
    }

    /// A stored object in the version of the call.
    pub async fn decode_as_requested(
        &self,
        call: &ResourceCall,
        object: &CachedObject,
    ) -> Result<Arc<Value>, ApiError> {
        self.convert_decoded(call, object, decode_stored(object)?).await
    }

    /// Whether an object is stored as the call shows it.
    pub fn is_current(call: &ResourceCall, object: &CachedObject) -> bool {
        call.custom.as_ref().is_none_or(|custom| custom.is_current(object, &call.resource.api_version()))
    }

    /// Like [`Converter::decode_as_requested`], for an object that is already decoded.
    pub async fn convert_decoded(
        &self,
        call: &ResourceCall,
        object: &CachedObject,
        value: Arc<Value>,
    ) -> Result<Arc<Value>, ApiError> {
        if Converter::is_current(call, object) {
            return Ok(value);
        }

        let stored = Arc::new(object.at_revision(object.revision));
        let converted = self.to_requested_version(call, vec![stored]).await?;
        decode_stored(&converted[0])
    }

    /// Stored objects in the version of the call, in stored encoding.
    pub async fn to_requested_version(
        &self,
        call: &ResourceCall,
        mut objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, ApiError> {
        let Some(custom) = &call.custom else { return Ok(objects) };
        let desired_version = call.resource.api_version();
        let to_convert: Vec<usize> = (0..objects.len())
            .filter(|at| !objects[*at].is_unreadable() && !custom.is_current(&objects[*at], &desired_version))
            .collect();

        let mut rest = &to_convert[..];
        while !rest.is_empty() {
            let sizes = rest.iter().take(BATCH_SIZE).map(|at| objects[*at].size());
            let (chunk, later) = rest.split_at(batch_length(sizes, BATCH_BYTES));
            rest = later;

            let stored: Vec<_> = chunk.iter().map(|at| objects[*at].clone()).collect();
            let convert = |stored| self.convert_stored(call, custom, stored);
            let converted = match &*custom.conversion {
                Conversion::Rename => convert(stored).await?,
                Conversion::Webhook(_) => {
                    Box::pin(self.converted.get(custom.since, &desired_version, &stored, convert)).await?
                }
            };
            for (at, object) in chunk.iter().zip(converted) {
                objects[*at] = object;
            }
        }
        Ok(objects)
    }

    /// Whether objects of this call may have to be sent to a webhook.
    pub fn uses_webhook(call: &ResourceCall) -> bool {
        call.custom.as_ref().is_some_and(|custom| matches!(*custom.conversion, Conversion::Webhook(_)))
    }

    /// Has the webhook convert the first `bytes` of objects that will be shown soon, and caches the results.
    pub async fn preconvert(
        &self,
        call: &ResourceCall,
        objects: &[Arc<CachedObject>],
        bytes: usize,
    ) -> Result<(), ApiError> {
        if !Converter::uses_webhook(call) {
            return Ok(());
        }

        let mut rest = &objects[..batch_length(objects.iter().map(|object| object.size()), bytes)];
        while let Some(batch) = next_batch(&mut rest) {
            self.to_requested_version(call, batch.to_vec()).await?;
        }
        Ok(())
    }

    /// Filters stored objects by the field selectors that apply to the request's version.
    pub async fn filter_converted(
        &self,
        call: &ResourceCall,
        selection: &Selection,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, ApiError> {
        if !selection.has_deferred_fields() {
            return Ok(objects);
        }

        let mut selected = Vec::new();
        let mut rest = &objects[..];
        while let Some(chunk) = next_batch(&mut rest) {
            tokio::task::yield_now().await;
            let converted = self.to_requested_version(call, chunk.to_vec()).await?;
            for (stored, converted) in chunk.iter().zip(converted) {
                if selection.matches_converted(call.cache_resource(), &converted) {
                    selected.push(stored.clone());
                }
            }
        }
        Ok(selected)
    }

    /// Prunes, defaults and converts stored objects.
    async fn convert_stored(
        &self,
        call: &ResourceCall,
        custom: &Crd,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, ApiError> {
        let mut values = Vec::with_capacity(objects.len());
        for object in &objects {
            let mut value = Arc::unwrap_or_clone(decode_stored(object)?);
            custom.apply_current_schema(object, &mut value);
            values.push(value);
        }

        let converted = self.convert(call, custom, values, &call.resource).await?;
        let mut encoded = Vec::with_capacity(objects.len());
        for (object, value) in objects.iter().zip(converted) {
            encoded.push(Arc::new(CachedObject::new(&object.key, storage::encode(&value)?, object.revision)));
        }
        Ok(encoded)
    }

    /// An object of the call in the version in which it is to be stored.
    pub async fn to_storage_version<'a>(
        &self,
        call: &ResourceCall,
        object: &'a Value,
        managed_fields: &Tracked,
    ) -> Result<Cow<'a, Value>, ApiError> {
        let Some(custom) = &call.custom else { return Ok(Cow::Borrowed(object)) };
        let storage = &*custom.definition.storage().resource;
        if meta::api_version(object) == storage.api_version() {
            return Ok(Cow::Borrowed(object));
        }

        let mut object = object.clone();
        if Converter::uses_webhook(call) {
            crate::call::decode::insert_managed_fields(&mut object, managed_fields)?;
        }
        let mut converted =
            self.convert(call, custom, vec![object], storage).await?.pop().unwrap_or_default();

        // Upstream applies the storage version's defaults on every read. Here, most reads send the stored bytes.
        if has_oversized_defaults(storage, &converted) {
            return Err(crate::limits::memory::too_many_values(MAX_READ_DEFAULTS_BYTES));
        }
        structural::apply_defaults(&mut converted, storage.schema.view());
        Ok(Cow::Owned(converted))
    }

    /// An object of the call in another version of its resource.
    pub async fn to_version<'a>(
        &self,
        call: &ResourceCall,
        into: &Resource,
        object: &'a Value,
    ) -> Result<Cow<'a, Value>, ApiError> {
        let Some(custom) = &call.custom else { return Ok(Cow::Borrowed(object)) };
        if meta::api_version(object) == into.api_version() {
            return Ok(Cow::Borrowed(object));
        }

        let mut converted = self.convert(call, custom, vec![object.clone()], into).await?;
        Ok(Cow::Owned(converted.pop().unwrap_or_default()))
    }

    async fn convert(
        &self,
        call: &ResourceCall,
        custom: &Crd,
        mut objects: Vec<Value>,
        into: &Resource,
    ) -> Result<Vec<Value>, ApiError> {
        let desired_version = into.api_version();
        let to_convert: Vec<usize> =
            (0..objects.len()).filter(|at| meta::api_version(&objects[*at]) != desired_version).collect();
        if to_convert.is_empty() {
            return Ok(objects);
        }

        match &*custom.conversion {
            Conversion::Rename => {
                for at in &to_convert {
                    objects[*at]["apiVersion"] = desired_version.as_str().into();
                }
            }
            Conversion::Webhook(webhook) => {
                let requested: Vec<&Value> = to_convert.iter().map(|at| &objects[*at]).collect();
                let from = format!("{}, Kind={}", meta::api_version(requested[0]), into.kind);
                let converted =
                    Box::pin(self.call_webhook(webhook, call, &requested, &desired_version)).await;
                let converted = converted.map_err(|why| {
                    ApiError::new(Reason::Unknown, format!("conversion webhook for {from} {why}"))
                        .with_code(500)
                })?;
                for (at, object) in to_convert.iter().zip(converted) {
                    objects[*at] = object;
                }
            }
        }

        for at in &to_convert {
            prune(&mut objects[*at], into);
        }
        Ok(objects)
    }

    /// Calls the webhook. An error is worded to follow the webhook's name.
    async fn call_webhook(
        &self,
        hook: &Webhook,
        call: &ResourceCall,
        objects: &[&Value],
        desired_version: &str,
    ) -> anyhow::Result<Vec<Value>> {
        let failed = |why: &dyn std::fmt::Display| anyhow!("failed: {why}");
        let endpoint = hook.endpoint.as_ref().map_err(|why| failed(why))?;
        let review = hook.review.ok_or_else(|| failed(&"no supported conversion review versions"))?;

        let uid = self.entropy.uuid();
        // Upstream sends an empty response along, which some webhooks fill in.
        let blank = json!({"uid": "", "convertedObjects": null, "result": {"metadata": {}}});
        let body = json!({"kind": REVIEW, "apiVersion": review, "response": blank,
            "request": {"uid": uid, "desiredAPIVersion": desired_version, "objects": objects}});

        // A watch lasts for longer than any request.
        let time_left = call.deadline.saturating_duration_since(Instant::now());
        let timeout =
            if call.info.verb == "watch" { WEBHOOK_TIMEOUT } else { WEBHOOK_TIMEOUT.min(time_left) };
        // Unlike admission, conversion has no side effects.
        let options = webhook::CallOptions { is_repeatable: true, ..Default::default() };
        let response =
            webhook::post(&self.routes, endpoint, &options, None, body.to_string().into_bytes(), timeout)
                .await;
        let response = response.map_err(|error| failed(&error))?;

        let converted = parse_review_response(&response, review, &uid).map_err(|why| failed(&why))?;
        if converted.len() != objects.len() {
            bail!("returned {} objects, expected {}", converted.len(), objects.len());
        }

        let mut restored = Vec::with_capacity(objects.len());
        for (index, (before, after)) in objects.iter().zip(converted).enumerate() {
            match restore_metadata(before, after, desired_version) {
                Ok(object) => restored.push(object),
                Err(invalid) => bail!(invalid.message_at(index)),
            }
        }
        Ok(restored)
    }
}

/// Splits off the objects that are converted at a time.
fn next_batch<'a>(rest: &mut &'a [Arc<CachedObject>]) -> Option<&'a [Arc<CachedObject>]> {
    let sizes = rest.iter().take(BATCH_SIZE).map(|object| object.size());
    let (batch, later) = rest.split_at(batch_length(sizes, BATCH_BYTES));
    *rest = later;
    (!batch.is_empty()).then_some(batch)
}

fn decode_stored(object: &CachedObject) -> Result<Arc<Value>, ApiError> {
    object.value().ok_or_else(|| ApiError::internal("failed to decode a stored object"))
}

impl Crd {
    /// Whether an object is stored as it is to be shown.
    fn is_current(&self, object: &CachedObject, api_version: &str) -> bool {
        object.revision >= self.since && encode::api_version(&object.bytes()) == Some(api_version)
    }

    /// Prunes and defaults an object that was stored before the CRD's last schema change.
    fn apply_current_schema(&self, object: &CachedObject, value: &mut Value) {
        if object.revision >= self.since {
            return;
        }

        let version = meta::api_version(value).to_owned();
        let mut versions = self.definition.versions.iter().map(|version| &version.resource);
        if let Some(resource) = versions.find(|resource| resource.api_version() == version) {
            prune(value, resource);
            // The object stays readable, so that it can be made smaller or deleted.
            if has_oversized_defaults(resource, value) {
                return tracing::warn!(key = %object.key, "omitted the defaults of a CRD, which are too large for an object");
            }
            structural::apply_defaults(value, resource.schema.view());
        }
    }
}

fn has_oversized_defaults(resource: &Resource, object: &Value) -> bool {
    crate::call::decode::size_of_defaults(resource, object, MAX_READ_DEFAULTS_BYTES) > MAX_READ_DEFAULTS_BYTES
}

/// Prunes without warnings, since no client wrote these fields.
fn prune(value: &mut Value, resource: &Resource) {
    drop(structural::prune(value, resource.schema.view()));
}

/// As in upstream's `getConvertedObjectsFromResponse`, only a v1 response must echo the kind and the UID.
fn parse_review_response(bytes: &[u8], review: &str, uid: &str) -> anyhow::Result<Vec<Value>> {
    let mut reply = webhook::decode_response(bytes)?;
    if !reply.is_object() {
        bail!("the response is not a {REVIEW}");
    }
    if review.ends_with("/v1") {
        let version = meta::api_version(&reply);
        let kind = meta::kind(&reply);
        if (version, kind) != (review, REVIEW) {
            bail!("expected webhook response of {review}, Kind={REVIEW}, got {version}, Kind={kind}");
        }
    }

    let response = &mut reply["response"];
    if !response.is_object() {
        bail!("no response provided");
    }
    let response_uid = response.str_field("uid");
    if review.ends_with("/v1") && response_uid != uid {
        bail!("expected response.uid={}, got {}", go_quote(uid), go_quote(response_uid));
    }
    match (response.str_at("/result/status"), response.str_at("/result/message")) {
        ("Success", _) => {}
        (status, "") => bail!("response.result.status was '{status}', not 'Success'"),
        (_, message) => bail!("{message}"),
    }

    match response["convertedObjects"].take() {
        Value::Array(objects) => Ok(objects),
        Value::Null => Ok(Vec::new()),
        _ => bail!("response.convertedObjects is not a list"),
    }
}

/// Why a webhook's converted object is rejected.
#[derive(Debug, PartialEq, Eq)]
enum InvalidConversion {
    Object(String),
    Metadata(String),
}

impl InvalidConversion {
    fn message_at(self, index: usize) -> String {
        match self {
            InvalidConversion::Object(why) => {
                format!("returned invalid converted object at index {index}: {why}")
            }
            InvalidConversion::Metadata(why) => {
                format!("returned invalid metadata in object at index {index}: {why}")
            }
        }
    }
}

/// A conversion must return the same object, in the desired version.
fn validate_identity(before: &Value, after: &Value, desired_version: &str) -> Result<(), InvalidConversion> {
    let invalid = |why: String| Err(InvalidConversion::Object(why));
    if !after.is_object() {
        return invalid("it is not an object".to_owned());
    }

    let version = meta::api_version(after);
    if version != desired_version {
        return invalid(format!("invalid groupVersion (expected {desired_version}, received {version})"));
    }
    let expected = meta::kind(before);
    let kind = meta::kind(after);
    if kind != expected {
        return invalid(format!("invalid kind (expected {expected}, received {kind})"));
    }

    for (field, old, new) in [
        ("name", meta::name(before), meta::name(after)),
        ("namespace", meta::namespace(before), meta::namespace(after)),
        ("UID", meta::uid(before), meta::uid(after)),
    ] {
        if old != new {
            return invalid(format!("must have the same {field}: {old} != {new}"));
        }
    }
    Ok(())
}

/// Restores a converted object's metadata, except labels and annotations, like upstream's `restoreObjectMeta`. Fails if
/// its identity changed.
fn restore_metadata(
    before: &Value,
    mut after: Value,
    desired_version: &str,
) -> Result<Value, InvalidConversion> {
    validate_identity(before, &after, desired_version)?;
    let Some(returned) = after.get_mut("metadata") else {
        return Err(InvalidConversion::Metadata("missing metadata in converted object".to_owned()));
    };
    let Value::Object(returned) = returned else {
        return Err(InvalidConversion::Metadata("invalid metadata in converted object".to_owned()));
    };

    let mut metadata = meta::metadata(before).cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        adopt_metadata_map(&mut metadata, field, returned.remove(field).unwrap_or_default())
            .map_err(|error| InvalidConversion::Metadata(error.to_string()))?;
    }
    after["metadata"] = Value::Object(metadata);
    Ok(after)
}

/// Validates and adopts the labels or annotations that a webhook returned.
fn adopt_metadata_map(metadata: &mut Map<String, Value>, field: &str, new: Value) -> anyhow::Result<()> {
    let new = match new {
        Value::Null => {
            metadata.remove(field);
            return Ok(());
        }
        Value::Object(new) => new,
        _ => bail!("invalid metadata.{field} in converted object"),
    };

    if let Some((key, _)) = new.iter().find(|(_, value)| !value.is_string()) {
        bail!("metadata.{field}[{key}] must be a string in converted object");
    }
    if metadata.get(field).and_then(Value::as_object) != Some(&new) {
        let mut errors = Errors::new();
        let path = Path::new("metadata");
        match field {
            "labels" => meta::validate_labels(&new, &path.child(field), &mut errors),
            _ => meta::validate_annotations(&new, &path.child(field), &mut errors),
        }
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        if !errors.is_empty() {
            bail!(api_machinery::field::aggregate(&errors));
        }
    }

    metadata.insert(field.to_owned(), Value::Object(new));
    Ok(())
}
