//! The validation stage: metadata for every kind, then the kind's own rules.
//!
//! Types were checked when the object was decoded.

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;

use super::route::ResourceCall;
use crate::registry::Lens;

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
    verdict(call, object, errors)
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
            (rules.validate)(new, &mut errors);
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
