//! The validation stage: metadata for every kind, then the kind's own rules.
//!
//! Types were checked when the object was decoded.

use std::collections::BTreeSet;

use api_machinery::field::{Errors, FieldError, Path};
use api_machinery::status::ApiError;
use api_machinery::{meta, names};
use serde_json::Value;

use super::route::ResourceCall;
use crate::registry::Lens;

/// Fits the limit for request paths even if every byte is percent-encoded.
const MAX_NAME_BYTES: usize = 2048;

/// Checks an object that is about to be created.
pub fn created(call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
    let resource = &*call.stored;
    let mut errors = Errors::new();
    meta::validate_meta(object, resource.namespaced(), resource.rules.name, &mut errors);
    if resource.defined.is_none() {
        meta::validate_owners_of_finalizers(object, &mut errors);
    }
    (resource.rules.validate)(object, &mut errors);
    (resource.rules.validate_create)(object, &mut errors);
    // What a version says of its objects holds for those who speak it.
    if let Some(defined) = &call.resource.defined {
        defined.validate(object, None, &mut errors);
    }
    if errors.is_empty() {
        addressable(meta::name(object), &mut errors);
    }
    verdict(call, object, errors)
}

/// Refuses a name that the kind allows but no request path can hold: the object could not be read or deleted.
fn addressable(name: &str, errors: &mut Errors) {
    let metadata = Path::new("metadata");
    let path = metadata.child("name");
    for message in names::is_path_segment(name) {
        errors.invalid(&path, name, message);
    }
    if name.contains(|letter: char| letter == '\\' || letter.is_control()) {
        errors.invalid(&path, name, "may not contain '\\' or control characters");
    }
    if name.len() > MAX_NAME_BYTES {
        errors.too_long(&path, MAX_NAME_BYTES);
    }
}

/// Checks a change.
pub fn updated(call: &ResourceCall, lens: &Lens, new: &Value, old: &Value) -> Result<(), ApiError> {
    let rules = &call.stored.rules;
    let mut errors = Errors::new();
    meta::validate_meta_update(new, old, &mut errors);
    match lens {
        // A write to a subresource, or an older version, may have stored what the kind's rules reject.
        Lens::Main if only_finalizes(new, old) => {}
        Lens::Main | Lens::Scale(_) => {
            errors.extend(new_violations(rules.validate, new, old));
            (rules.validate_update)(new, old, &mut errors);
        }
        Lens::Status => (rules.validate_status_update)(new, old, &mut errors),
        Lens::Part(name) => {
            if let Some(part) = call.stored.part(name) {
                (part.validate)(new, old, &mut errors);
            }
        }
        Lens::Finalize => {}
    }
    if let Some(defined) = &call.resource.defined {
        defined.validate(new, Some(old), &mut errors);
    }
    verdict(call, new, errors)
}

/// The errors of `new` that `old` does not have too: an earlier release may have stored what a newer rule refuses.
fn new_violations(validate: fn(&Value, &mut Errors), new: &Value, old: &Value) -> Vec<FieldError> {
    let check = |object| {
        let mut errors = Errors::new();
        validate(object, &mut errors);
        errors.into_vec()
    };
    let mut errors = check(new);
    if !errors.is_empty() {
        let known: BTreeSet<String> = check(old).iter().map(FieldError::to_string).collect();
        errors.retain(|error| !known.contains(&error.to_string()));
    }
    errors
}

/// Whether an update of an object that is being deleted changes nothing but its finalizers.
fn only_finalizes(new: &Value, old: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        meta::metadata_mut(&mut object).retain(|field, _| field != "finalizers" && field != "managedFields");
        // Clients cannot change it through the main resource, but defaulting can.
        object["status"] = Value::Null;
        object
    };
    meta::is_deleting(old)
        && meta::finalizers(new).len() < meta::finalizers(old).len()
        && rest(new) == rest(old)
}

fn verdict(call: &ResourceCall, object: &Value, errors: Errors) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(&call.resource.group, &call.resource.kind, meta::name(object), errors))
}
