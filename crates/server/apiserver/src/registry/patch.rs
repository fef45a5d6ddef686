//! PATCH: JSON patch, merge patch and strategic merge patch of an object or of a subresource's view of it.
//!
//! Server-side apply has a module of its own.

use std::borrow::Cow;

use api_machinery::decode::Format;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::field::{Errors, Path, go_value};
use api_machinery::outline::{Outline, Section};
use api_machinery::schema::SchemaRef;
use api_machinery::status::{ApiError, Details, Reason};
use api_machinery::structural::FieldValidation;
use api_machinery::unmarshal;
use bytes::Bytes;
use offload::Mutex;
use serde_json::Value;

use super::apply;
use super::context::Registry;
use super::create::DesiredObject;
use super::field_manager::FieldManager;
use super::reply::Reply;
use super::update::{Edit, Update, reply};
use crate::call::decode::{self, Body, redact};
use crate::call::query::WriteOptions;
use crate::call::{Lens, ResourceCall};
use crate::limits::memory;

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const TYPE_FIELDS: [&str; 2] = ["apiVersion", "kind"];

/// A parsed patch with the findings of strict decoding.
struct ParsedPatch {
    patch: Patch,
    findings: Vec<String>,
    validation: FieldValidation,
}

enum Patch {
    Json(api_machinery::patch::json::Patch),
    Merge(Value),
    Strategic(Value),
}

pub async fn patch(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    decode::audit_patch(body, if body.media == apply::MEDIA { Format::Yaml } else { Format::Json });
    if body.media == apply::MEDIA {
        return Box::pin(apply::apply(registry, call, body, warnings)).await;
    }

    // The media type comes first: a client that applies in CBOR falls back to JSON only after a 415.
    Patch::check_media_type(call, body)?;
    let options = WriteOptions::parse_patch(&call.query)?;
    let lens = Lens::of(&call.stored, &call.info.subresource)?;
    let (patch, findings) = Patch::read(body)?;
    let parsed = ParsedPatch { patch, findings, validation: options.field_validation };

    let field_manager = FieldManager::new(registry, call, &lens, &options.manager);
    let change = Update {
        call,
        lens: &lens,
        dry_run: options.dry_run,
        options: options.to_value("UpdateOptions"),
        admit: true,
        field_manager: &field_manager,
    };
    let patching = PatchEdit { call, lens: &lens, parsed, unknown_fields: Mutex::default() };
    let changed = change.edit(registry, warnings, &patching).await;
    warnings.extend(patching.unknown_fields.into_inner());
    reply(registry, call, &lens, changed?.into_object()).await
}

/// A patch as the edit of an update.
struct PatchEdit<'a> {
    call: &'a ResourceCall,
    lens: &'a Lens,
    parsed: ParsedPatch,
    /// The warnings about unknown fields, which follow all others.
    unknown_fields: Mutex<Vec<String>>,
}

impl Edit for PatchEdit<'_> {
    fn outline(&self, stored: &Bytes, section: Option<&Section>) -> Option<Outline> {
        let untouched = section.filter(|section| !self.parsed.patch.touches(section.path));
        let mut outline = Outline::of(stored, untouched)?;
        if self.parsed.patch.touches(&["metadata", "managedFields"]) {
            outline.include_managed_fields();
        }
        Some(outline)
    }

    fn apply(
        &self,
        old: &Value,
        _: Option<&Outline>,
        _: &mut Vec<String>,
    ) -> Result<DesiredObject, ApiError> {
        let mut found = Vec::new();
        let (view, empty) =
            self.parsed.apply_to_view(self.call, self.lens, self.lens.view(old), &mut found)?;
        *self.unknown_fields.lock() = found;
        Ok(DesiredObject::new(self.lens.write_back(view, old)?, empty))
    }
}

impl Patch {
    fn check_media_type(call: &ResourceCall, body: &Body) -> Result<(), ApiError> {
        match body.media.as_str() {
            JSON | MERGE => Ok(()),
            // Custom resources have no patch strategies.
            _ if call.resource.defined.is_some() => {
                Err(ApiError::unsupported_media_type(&[JSON, MERGE, apply::MEDIA]))
            }
            STRATEGIC => Ok(()),
            _ => Err(ApiError::new(Reason::UnsupportedMediaType, "415: Unsupported Media Type")
                .with_details(Details::default())),
        }
    }

    fn read(body: &Body) -> Result<(Patch, Vec<String>), ApiError> {
        match body.media.as_str() {
            JSON => {
                let (patch, findings) = api_machinery::patch::json::Patch::parse_with_findings(&body.bytes)?;
                if let Some(limit) = body.max_decoded_bytes
                    && memory::estimate::exceeds(&body.bytes, limit)
                {
                    return Err(memory::too_many_values(limit));
                }
                Ok((Patch::Json(patch), findings))
            }
            MERGE => {
                let (patch, findings) = decode::patch_object(body)?;
                Ok((Patch::Merge(patch), findings))
            }
            _ => {
                let (patch, findings) = decode::patch_object(body)?;
                Ok((Patch::Strategic(patch), findings))
            }
        }
    }

    /// Whether the patch may read or change the value at `path`.
    fn touches(&self, path: &[&str]) -> bool {
        match self {
            Patch::Json(patch) => patch.touches(path),
            Patch::Merge(patch) | Patch::Strategic(patch) => {
                api_machinery::patch::strategic::touches(patch, path)
            }
        }
    }

    fn apply(&self, current: &Value, schema: &SchemaRef) -> Result<Value, ApiError> {
        match self {
            Patch::Json(patch) => patch.apply(current),
            Patch::Merge(patch) => Ok(api_machinery::patch::merge::apply(current, patch)),
            Patch::Strategic(patch) => api_machinery::patch::strategic::apply(current, patch, schema.view()),
        }
    }
}

impl ParsedPatch {
    /// The patched view of an object, in the client's version.
    fn apply_to_view(
        &self,
        call: &ResourceCall,
        lens: &Lens,
        view: Cow<'_, Value>,
        warnings: &mut Vec<String>,
    ) -> Result<(Value, EmptyFields), ApiError> {
        if let Lens::Scale(_) = lens {
            return Ok((self.apply_to_scale(call, &view, warnings)?, EmptyFields::default()));
        }

        let original = if call.is_view() { Cow::Owned(call.to_view(view.into_owned())) } else { view };
        let schema = &call.resource.schema;
        let patched = self.patch.apply(&original, schema).map_err(|error| match self.patch {
            Patch::Strategic(_) => redact::strategic_patch_error(&call.resource, error),
            Patch::Json(_) | Patch::Merge(_) => error,
        })?;
        // Upstream's decoder takes a missing kind from the Go type, which a custom resource does not have.
        let optional: &[&str] = if call.resource.defined.is_none() { &["kind"] } else { &[] };
        let patched = self.keep_type(call, &original, schema, patched, optional)?;

        let (pruned, unknown_fields) = decode::prune_unknown(&call.resource, patched)?;
        let findings = self.findings.iter().cloned().chain(unknown_fields).collect();
        self.apply_field_validation(call, findings, &original, schema, warnings)?;
        match decode::unmarshal_typed(&call.resource, pruned, Some(&*original)) {
            Ok((patched, empty)) => Ok(decode::to_stored(call, patched, empty)),
            Err(error) => {
                let detail = match self.patch {
                    Patch::Strategic(_) => {
                        unmarshal::conversion_error(&self.patch.apply(&original, schema)?, schema.view())
                    }
                    Patch::Json(_) | Patch::Merge(_) => None,
                };
                let detail = detail.unwrap_or_else(|| error.to_string());
                Err(self.invalid_result_error(call, &original, schema, detail))
            }
        }
    }

    fn apply_to_scale(
        &self,
        call: &ResourceCall,
        scale: &Value,
        warnings: &mut Vec<String>,
    ) -> Result<Value, ApiError> {
        let schema = &SchemaRef::any();
        let patched = self.patch.apply(scale, schema)?;
        let mut patched = self.keep_type(call, scale, schema, patched, &TYPE_FIELDS)?;

        let findings = self.findings.iter().cloned().chain(decode::prune_scale(&mut patched)).collect();
        self.apply_field_validation(call, findings, scale, schema, warnings)?;
        Ok(patched)
    }

    /// Gives the result of a patch the original's `apiVersion` and `kind`, or refuses it. Any patch may clear the `optional` ones.
    ///
    /// Upstream converts the result of a strategic merge patch straight to the endpoint's Go type, whatever these fields say.
    /// Clients rely on that: Ansible names the parent's kind when it patches a Scale.
    fn keep_type(
        &self,
        call: &ResourceCall,
        original: &Value,
        schema: &SchemaRef,
        mut patched: Value,
        optional: &[&str],
    ) -> Result<Value, ApiError> {
        decode::must_be_object(&patched)?;

        for field in TYPE_FIELDS {
            let value = &patched[field];
            if *value == original[field] {
                continue;
            }

            let is_unset = value.is_null() || *value == "";
            let is_ignored = match self.patch {
                Patch::Strategic(_) => is_unset || value.is_string(),
                _ if is_unset => optional.contains(&field),
                // Upstream takes only the status from such a write, before it validates the type.
                _ => {
                    value.is_string() && call.resource.defined.is_some() && call.info.subresource == "status"
                }
            };
            if !is_ignored {
                let detail = format!("{field} must be {}", original[field]);
                return Err(self.invalid_result_error(call, original, schema, detail));
            }
            patched[field] = original[field].clone();
        }
        Ok(patched)
    }

    /// The 422 for a patch whose result does not decode. As upstream, it quotes that result.
    fn invalid_result_error(
        &self,
        call: &ResourceCall,
        original: &Value,
        schema: &SchemaRef,
        detail: String,
    ) -> ApiError {
        let quoted_value = match &self.patch {
            _ if redact::is_secret(&call.resource) => redact::REDACTED.to_owned(),
            Patch::Strategic(patch) => go_value(patch),
            Patch::Json(_) | Patch::Merge(_) => match self.patch.apply(original, schema) {
                Ok(patched) => patched.to_string(),
                Err(error) => return error,
            },
        };

        let mut errors = Errors::new();
        errors.invalid(&Path::new("patch"), quoted_value, detail);
        ApiError::invalid("", "", "", errors)
    }

    /// Applies `fieldValidation` to the findings in the patch and its result: warnings, or upstream's 422.
    fn apply_field_validation(
        &self,
        call: &ResourceCall,
        findings: Vec<String>,
        original: &Value,
        schema: &SchemaRef,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        match self.validation {
            FieldValidation::Strict if !findings.is_empty() => {
                let detail = format!("strict decoding error: {}", findings.join(", "));
                return Err(self.invalid_result_error(call, original, schema, detail));
            }
            FieldValidation::Warn => warnings.extend(findings),
            FieldValidation::Strict | FieldValidation::Ignore => {}
        }
        Ok(())
    }
}
