//! Reviews and token requests, which the gate evaluates and which are not stored.

use api_machinery::field::Errors;
use api_machinery::status::ApiError;
use api_machinery::{meta, structural};
use http::StatusCode;
use serde_json::{Value, json};

use super::context::{Registry, read_from_store};
use super::create;
use super::field_manager::FieldManager;
use super::owner_references::{self, Stage};
use super::reply::Reply;
use crate::call::decode::{self, Body};
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::types::DEFAULT_TOKEN_SECONDS;

pub async fn review(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    if call.resource.group.is_empty() && call.resource.plural == "bindings" {
        return super::binding::bind(registry, call, body, warnings).await;
    }

    let options = WriteOptions::parse(&call.query, "CreateOptions")?;
    let (mut object, _) = decode::object(call, body, None, options.field_validation, warnings)?;
    warnings.extend(owner_references::deduplicate(&mut object, Stage::Request));
    create::wipe_and_default(call, &mut object)?;
    let managed_fields =
        FieldManager::new(registry, call, &Lens::Main, &options.manager).track(None, &object);
    decode::apply_defaults(&call.stored, &mut object);

    let create_options = options.to_value("CreateOptions");
    let admission = AdmissionAttributes::creating(call, options.dry_run, &create_options);
    registry.admission.mutate(&admission, Some(&mut object), warnings).await?;
    validate_review(call, &object)?;
    registry.admission.validate(&admission, Some(&mut object), warnings).await?;

    registry.gate.review(&call.user, &call.resource, &call.namespace, &mut object).await?;
    if matches!(&*call.resource.kind, "SubjectAccessReview" | "LocalSubjectAccessReview") {
        registry.access.deny_if_ended(&mut object);
    }
    // These two return a new object that has only the status.
    match &*call.resource.kind {
        "SelfSubjectReview" => {
            object["metadata"] = json!({"creationTimestamp": registry.clock.now_rfc3339()})
        }
        "SelfSubjectRulesReview" => {
            object["metadata"] = json!({});
            object["spec"] = json!({});
        }
        _ => decode::insert_managed_fields(&mut object, &managed_fields)?,
    }
    Ok(Reply::value(object).with_code(StatusCode::CREATED))
}

fn validate_review(call: &ResourceCall, review: &Value) -> Result<(), ApiError> {
    let mut errors = Errors::new();
    (call.resource.rules.validate)(review, &mut errors);
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(&call.resource.group, &call.resource.kind, meta::name(review), errors))
}

pub async fn create_token(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse(&call.query, "CreateOptions")?;
    let mut request = decode::untyped(body, warnings)?;
    let api_version = meta::api_version(&request);
    if !matches!((api_version, meta::kind(&request)), ("authentication.k8s.io/v1" | "", "TokenRequest" | ""))
    {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({api_version}) does not match the expected API version (authentication.k8s.io/v1)"
        )));
    }
    request["apiVersion"] = "authentication.k8s.io/v1".into();
    request["kind"] = "TokenRequest".into();

    let create_options = options.to_value("CreateOptions");
    let admission = AdmissionAttributes::creating(call, options.dry_run, &create_options);

    // Policies that limit tokens read these fields, so they are defaulted first, each at upstream's stage.
    default_field(&mut request, "metadata", "namespace", call.namespace.as_str().into());
    default_field(&mut request, "spec", "expirationSeconds", DEFAULT_TOKEN_SECONDS.into());
    registry.admission.mutate(&admission, Some(&mut request), warnings).await?;

    // Read only now, so that a request that is not admitted does not learn whether the account exists.
    let stored = read_from_store(&registry.backend, call).await?.ok_or_else(|| call.not_found())?;
    let account = stored.value().ok_or_else(|| ApiError::internal("failed to decode the stored object"))?;

    default_field(&mut request, "metadata", "name", meta::name(&account).into());
    default_field(&mut request, "metadata", "uid", meta::uid(&account).into());
    default_field(&mut request, "spec", "audiences", registry.gate.default_token_audiences().into());
    registry.admission.validate(&admission, Some(&mut request), warnings).await?;

    let requested_seconds = request["spec"]["expirationSeconds"].as_i64();
    registry.gate.issue_token(&call.user, &account, &mut request).await?;
    if let Some(requested) = requested_seconds
        && let Some(granted) = request["spec"]["expirationSeconds"].as_i64()
        && granted < requested
    {
        warnings.push(format!("requested expiration of {requested} seconds shortened to {granted} seconds"));
    }

    meta::set_name(&mut request, meta::name(&account));
    meta::set_namespace(&mut request, meta::namespace(&account));
    let now = registry.clock.now_rfc3339();
    meta::set_text(&mut request, "creationTimestamp", &now);
    prune_token_request(&mut request)?;
    Ok(Reply::value(request).with_code(StatusCode::CREATED))
}

/// Drops the unknown fields that the client or a webhook has added, with which the response could not be protobuf.
fn prune_token_request(request: &mut Value) -> Result<(), ApiError> {
    let arena = api_catalog::catalog().arena();
    let definition = arena.definition("io.k8s.api.authentication.v1.TokenRequest");
    let definition = definition.ok_or_else(|| ApiError::internal("TokenRequest has no schema"))?;
    drop(structural::prune(request, arena.view(definition)));
    Ok(())
}

/// Sets a field of a section of a `TokenRequest` if it is absent or empty.
fn default_field(request: &mut Value, section: &str, field: &str, default: Value) {
    let section = &mut request[section];
    if !section.is_object() {
        *section = json!({});
    }

    let value = &mut section[field];
    if value.is_null() || *value == "" || value.as_array().is_some_and(Vec::is_empty) {
        *value = default;
    }
}
