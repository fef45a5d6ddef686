//! Server-side apply.
//!
//! `api_machinery::apply` merges and tracks ownership; the result then takes the ordinary create or update path.

use std::borrow::Cow;

use api_machinery::apply::validate_against_schema;
use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Reason};
use api_machinery::structural::FieldValidation;
use api_machinery::{decode as format, meta};
use serde_json::Value;

use super::context::{MAX_ATTEMPTS, Registry};
use super::create::DesiredObject;
use super::field_manager::FieldManager;
use super::reply::Reply;
use super::update::{self, Update};
use crate::call::decode::{self, Body, redact};
use crate::call::query::WriteOptions;
use crate::call::{Lens, ResourceCall};

/// The media type of an applied object. JSON is YAML.
pub const MEDIA: &str = "application/apply-patch+yaml";

pub async fn apply(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse_apply(&call.query)?;
    let lens = Lens::of(&call.stored, &call.info.subresource)?;
    let applied = decode_applied(call, &lens, body, options.field_validation, warnings)?;
    let field_manager = FieldManager::new(registry, call, &lens, &options.manager);

    let earlier_warnings = warnings.len();
    for _ in 0..MAX_ATTEMPTS {
        warnings.truncate(earlier_warnings);
        let changed =
            apply_to_existing(registry, call, &lens, &field_manager, &applied, &options, warnings).await;
        match changed {
            Err(error) if lens == Lens::Main && call.is_not_found(&error) => {}
            changed => return changed,
        }

        match apply_to_new(registry, call, &field_manager, &applied, &options, warnings).await {
            // Created concurrently.
            Err(error) if error.reason() == Reason::AlreadyExists => {}
            created => return created,
        }
    }

    let (group, plural) = call.group_and_plural();
    Err(ApiError::stale(group, plural, &call.info.name))
}

async fn apply_to_existing(
    registry: &Registry,
    call: &ResourceCall,
    lens: &Lens,
    field_manager: &FieldManager<'_>,
    applied: &Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let change = Update {
        call,
        lens,
        dry_run: options.dry_run,
        options: options.to_value("UpdateOptions"),
        admit: true,
        field_manager,
    };
    let desired = |old: &Value| merge_applied(call, field_manager, Some(old), applied, options.forced());
    let changed = change.edit_whole(registry, warnings, &desired).await?;
    update::reply(registry, call, lens, changed.into_object()).await
}

async fn apply_to_new(
    registry: &Registry,
    call: &ResourceCall,
    field_manager: &FieldManager<'_>,
    applied: &Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let desired = merge_applied(call, field_manager, None, applied, options.forced())?;
    update::create_instead(registry, call, desired, options, warnings).await
}

/// The object with what is applied to it, and its owners.
fn merge_applied(
    call: &ResourceCall,
    field_manager: &FieldManager<'_>,
    live: Option<&Value>,
    applied: &Value,
    force: bool,
) -> Result<DesiredObject, ApiError> {
    let merged = field_manager
        .apply(live, applied, force)
        .map_err(|error| redact::apply_error(&call.resource, error))?;
    let (object, empty) = decode::check_applied(&call.stored, merged.object)?;
    Ok(DesiredObject { object, empty, managed_fields: Some(merged.tracked) })
}

/// Reads the applied object. It stays in the version of the request.
fn decode_applied(
    call: &ResourceCall,
    lens: &Lens,
    body: &Body,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let parsed = format::yaml(&body.bytes, None).map_err(|error| redact::syntax_error(&call.resource, error));
    let decoded = match parsed {
        Err(format::DecodeError::Yaml(why)) => {
            return Err(ApiError::bad_request(format!(
                "error decoding YAML: error converting YAML to JSON: {why}"
            )));
        }
        other => other?,
    };

    if validation == FieldValidation::Strict && !decoded.findings.is_empty() {
        let findings = format::yaml::strict_message(&decoded.findings, decoded.duplicate_keys);
        return Err(ApiError::bad_request(format!(
            "error strict decoding YAML: error converting YAML to JSON: {findings}"
        )));
    }
    let resource = &*call.resource;
    warnings.extend(validation.evaluate(decoded.findings, &resource.kind, &resource.version)?);

    let mut applied = decoded.value;
    decode::must_be_object(&applied)?;
    body.check_size(&applied)?;
    check_names(call, lens, &applied)?;
    // Errors name the object as the request did.
    if lens.is_whole() && meta::name(&applied).is_empty() {
        validate_against_schema(&applied, resource.schema.view(), &resource.api_version())
            .map_err(|error| redact::apply_error(resource, error))?;
    }

    meta::set_name(&mut applied, &call.info.name);
    if let Lens::Scale(_) = lens {
        return Ok(lens.to_applied_object(&applied, &call.stored));
    }
    Ok(applied)
}

/// Checks the applied object's version, kind and name against the path.
fn check_names(call: &ResourceCall, lens: &Lens, applied: &Value) -> Result<(), ApiError> {
    let (version, kind) = expected_type(lens, &call.resource);
    let sent = meta::api_version(applied);
    let sent_kind = meta::kind(applied);
    if sent != version || sent_kind != kind {
        let core = if sent.contains('/') { "" } else { "/" };
        return Err(ApiError::bad_request(format!("invalid object type: {core}{sent}, Kind={sent_kind}")));
    }

    let name = meta::name(applied);
    let requested = &call.info.name;
    if !name.is_empty() && name != requested {
        return Err(update::name_mismatch_error(name, requested));
    }
    Ok(())
}

fn expected_type<'a>(lens: &Lens, resource: &'a Resource) -> (String, Cow<'a, str>) {
    match lens {
        Lens::Scale(_) => ("autoscaling/v1".to_owned(), "Scale".into()),
        _ => (resource.api_version(), Cow::Borrowed(&*resource.kind)),
    }
}
