//! `DeleteOptions`, from the body or the query of a request.

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::{Value, json};

use crate::call::{ResourceCall, query};
use crate::decode::{self, Body};

/// `DeleteOptions`, from the body or the query.
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    pub grace: Option<i64>,
    /// `propagationPolicy`, or what `orphanDependents` means.
    pub policy: Option<PropagationPolicy>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub dry_run: bool,
    /// Admission already ran, for the eviction that this deletion is part of.
    pub admitted: bool,
    /// `orphanDependents: false`, for which a pending deletion returns 202 instead of 200.
    pub(super) cascades: bool,
    pub(super) value: Value,
}

/// `propagationPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PropagationPolicy {
    /// They lose their owner.
    Orphan,
    /// They go after the object.
    Background,
    /// They go before the object.
    Foreground,
}

impl DeleteOptions {
    /// Reads the options of a request. Those in a body win over the query.
    pub fn parse(call: &ResourceCall, body: &Body) -> Result<DeleteOptions, ApiError> {
        if body.bytes.is_empty() {
            return DeleteOptions::from_value(&from_query(call)?);
        }
        let value = decode::untyped(body)?;
        if !matches!(meta::kind(&value), "" | "DeleteOptions") {
            return Err(ApiError::bad_request(format!(
                "expected DeleteOptions, found {}",
                meta::kind(&value)
            )));
        }
        DeleteOptions::from_value(&value)
    }

    pub fn from_value(value: &Value) -> Result<DeleteOptions, ApiError> {
        let mut errors = Errors::new();
        let text = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        let grace = value.get("gracePeriodSeconds").filter(|grace| !grace.is_null());
        if grace.is_some_and(|grace| grace.as_i64().is_none()) {
            return Err(ApiError::bad_request("gracePeriodSeconds must be an integer"));
        }
        let orphan = value.get("orphanDependents").and_then(Value::as_bool);
        let policy = parse_propagation_policy(text("/propagationPolicy"), orphan, &mut errors);
        let dry_run_values =
            value.get("dryRun").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        let dry_run = query::parse_dry_run(dry_run_values, &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", errors));
        }
        Ok(DeleteOptions {
            grace: grace.and_then(Value::as_i64),
            policy,
            uid: text("/preconditions/uid"),
            resource_version: text("/preconditions/resourceVersion"),
            dry_run,
            admitted: false,
            cascades: orphan == Some(false),
            value: value.clone(),
        })
    }

    pub(super) fn check_preconditions(&self, call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
        let (group, plural) = call.group_and_plural();
        let conflict = |field: &str, expected: &str, found: &str, hint: &str| {
            // Upstream deletes namespaces and CRDs with code of their own.
            let (resource, why) = if call.stored.rules.cleanup.is_some()
                || (group, plural) == ("", "namespaces")
            {
                (
                    plural,
                    format!(
                        "Precondition failed: {field} in precondition: {expected}, {field} in object meta: {found}"
                    ),
                )
            } else {
                let why = format!(
                    "the {field} in the precondition ({expected}) does not match the {field} in record ({found}). \
                     The object might have been {hint}"
                );
                (&*call.stored.kind, why)
            };
            Err(ApiError::conflict(group, resource, meta::name(object), why))
        };
        match (&self.uid, &self.resource_version) {
            (Some(uid), _) if uid != meta::uid(object) => {
                conflict("UID", uid, meta::uid(object), "deleted and then recreated")
            }
            (_, Some(version)) if version != meta::resource_version(object) => {
                conflict("ResourceVersion", version, meta::resource_version(object), "modified")
            }
            _ => Ok(()),
        }
    }
}

fn parse_propagation_policy(
    text: Option<String>,
    orphan: Option<bool>,
    errors: &mut Errors,
) -> Option<PropagationPolicy> {
    let path = Path::new("propagationPolicy");
    if text.is_some() && orphan.is_some() {
        errors.invalid(&path, text.clone(), "orphanDependents and deletionPropagation cannot be both set");
    }
    match text.as_deref() {
        None => orphan
            .map(|orphan| if orphan { PropagationPolicy::Orphan } else { PropagationPolicy::Background }),
        Some("Orphan") => Some(PropagationPolicy::Orphan),
        Some("Background") => Some(PropagationPolicy::Background),
        Some("Foreground") => Some(PropagationPolicy::Foreground),
        Some(other) => {
            errors.not_supported(&path, other, &["Foreground", "Background", "Orphan", "nil"]);
            None
        }
    }
}

fn from_query(call: &ResourceCall) -> Result<Value, ApiError> {
    let mut value = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
    if let Some(grace) = call.query.integer("gracePeriodSeconds")? {
        value["gracePeriodSeconds"] = grace.into();
    }
    if let Some(policy) = call.query.get("propagationPolicy").filter(|policy| !policy.is_empty()) {
        value["propagationPolicy"] = policy.into();
    }
    if let Some(orphan) = call.query.optional_flag("orphanDependents") {
        value["orphanDependents"] = orphan.into();
    }
    let dry_run_values: Vec<&str> = call.query.all("dryRun").collect();
    if !dry_run_values.is_empty() {
        value["dryRun"] = dry_run_values.into();
    }
    Ok(value)
}
