//! `DeleteOptions`, from the body or the query of a request.

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::call::decode::{self, Body};
use crate::call::{ResourceCall, query};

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
    /// Dependents are kept, and lose their owner reference.
    Orphan,
    /// Dependents are deleted after the object.
    Background,
    /// Dependents are deleted before the object.
    Foreground,
}

impl DeleteOptions {
    /// Reads the options of a request. Those in a body win over the query.
    pub fn parse(
        call: &ResourceCall,
        body: &Body,
        warnings: &mut Vec<String>,
    ) -> Result<DeleteOptions, ApiError> {
        if body.bytes.is_empty() {
            return DeleteOptions::from_value(&from_query(call)?);
        }

        let value = decode::untyped(body, warnings)?;
        if !matches!(meta::kind(&value), "" | "DeleteOptions") {
            return Err(ApiError::bad_request(format!(
                "expected DeleteOptions, found {}",
                meta::kind(&value)
            )));
        }
        DeleteOptions::from_value(&value)
    }

    pub fn from_value(value: &Value) -> Result<DeleteOptions, ApiError> {
        validate_types(value)?;

        let mut errors = Errors::new();
        let text = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        let orphan = value.get("orphanDependents").and_then(Value::as_bool);
        let policy = parse_propagation_policy(text("/propagationPolicy"), orphan, &mut errors);
        let dry_run_values = value.array_field("dryRun").iter().filter_map(Value::as_str);
        let dry_run = query::parse_dry_run(dry_run_values, &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", errors));
        }

        Ok(DeleteOptions {
            grace: value["gracePeriodSeconds"].as_i64(),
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
        let (field, expected, found, hint) = match (&self.uid, &self.resource_version) {
            (Some(uid), _) if uid != meta::uid(object) => {
                ("UID", uid, meta::uid(object), "deleted and then recreated")
            }
            (_, Some(version)) if version != meta::resource_version(object) => {
                ("ResourceVersion", version, meta::resource_version(object), "modified")
            }
            _ => return Ok(()),
        };

        // Upstream deletes namespaces and CRDs with code of their own, which has another message.
        let (group, plural) = call.group_and_plural();
        if call.stored.rules.cleanup.is_some() || (group, plural) == ("", "namespaces") {
            let why = format!(
                "Precondition failed: {field} in precondition: {expected}, {field} in object meta: {found}"
            );
            return Err(ApiError::conflict(group, plural, meta::name(object), why));
        }

        let why = format!(
            "the {field} in the precondition ({expected}) does not match the {field} in record ({found}). \
             The object might have been {hint}"
        );
        Err(ApiError::conflict(group, &call.stored.kind, meta::name(object), why))
    }
}

/// An option of the wrong type must not count as absent: most of them exist to keep something from being deleted.
fn validate_types(options: &Value) -> Result<(), ApiError> {
    let require = |name: &str, value: &Value, has_type: fn(&Value) -> bool, expected: &str| {
        if value.is_null() || has_type(value) {
            return Ok(());
        }
        Err(ApiError::bad_request(format!("{name} must be {expected}")))
    };
    let is_string_list =
        |value: &Value| value.as_array().is_some_and(|list| list.iter().all(Value::is_string));

    require("deleteOptions", options, Value::is_object, "an object")?;
    require("gracePeriodSeconds", &options["gracePeriodSeconds"], Value::is_i64, "an integer")?;
    require("orphanDependents", &options["orphanDependents"], Value::is_boolean, "a boolean")?;
    require("propagationPolicy", &options["propagationPolicy"], Value::is_string, "a string")?;
    require("dryRun", &options["dryRun"], is_string_list, "a list of strings")?;

    let preconditions = &options["preconditions"];
    require("preconditions", preconditions, Value::is_object, "an object")?;
    require("preconditions.uid", &preconditions["uid"], Value::is_string, "a string")?;
    require("preconditions.resourceVersion", &preconditions["resourceVersion"], Value::is_string, "a string")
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

    for precondition in ["uid", "resourceVersion"] {
        if let Some(expected) = call.query.get(precondition).filter(|expected| !expected.is_empty()) {
            value["preconditions"][precondition] = expected.into();
        }
    }

    let dry_run_values: Vec<&str> = call.query.all("dryRun").collect();
    if !dry_run_values.is_empty() {
        value["dryRun"] = dry_run_values.into();
    }
    Ok(value)
}
