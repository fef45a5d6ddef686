//! The last check before a commit: clients must be able to decode what is stored.
//!
//! Decoding checked the request, but conversion, defaulting, admission and field management have changed the object since.
//! An update may keep a defect that the stored object already has, so that its finalizers can still be removed.

use api_machinery::decode::{MAX_DEPTH, brackets_too_deep};
use api_machinery::field::{Errors, FieldError};
use api_machinery::schema::View;
use api_machinery::status::ApiError;
use api_machinery::structural::{self, Checks};
use api_machinery::untrusted_json::{ReservedKeyError, has_reserved_key};
use api_machinery::{meta, timestamp};
use serde_json::Value;

use super::schema_types;
use crate::call::ResourceCall;

/// The largest stored object, which patches could otherwise grow beyond the size of a watch event that informers accept.
const MAX_STORED_BYTES: usize = 8 << 20;

/// Fills in required times and checks the types of a validated object of a built-in kind.
pub fn complete_and_check(call: &ResourceCall, new: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
    if call.stored.defined.is_some() {
        return Ok(());
    }

    let schema = call.stored.schema.view();
    if let Some(status) = new.get_mut("status")
        && let Some(schema) = schema.field("status")
    {
        timestamp::fill_required(status, schema);
    }

    let mut errors = type_errors(new, schema);
    if !errors.is_empty()
        && let Some(old) = old
    {
        let known = type_errors(old, schema);
        errors.retain(|error| error.is_omission() || !known.iter().any(|known| known.field == error.field));
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(&call.resource.group, &call.resource.kind, meta::name(new), errors))
}

fn type_errors(object: &Value, schema: View<'_>) -> Vec<FieldError> {
    let mut errors = Errors::new();
    structural::validate(object, schema, Checks::STORED, &mut errors);
    schema_types::validate(object, schema, &mut errors);
    errors.into_vec()
}

/// Checks the size, depth and keys of an encoded object. `old` is empty for a new object.
pub fn check_limits(new: &[u8], old: &[u8]) -> Result<(), ApiError> {
    if new.len() > MAX_STORED_BYTES.max(old.len()) {
        return Err(ApiError::too_large(format_args!(
            "the limit for a stored object is {MAX_STORED_BYTES} bytes"
        )));
    }
    if brackets_too_deep(new) && !brackets_too_deep(old) {
        return Err(ApiError::bad_request(format!(
            "exceeded max depth: with its defaults and managedFields the object has more than {MAX_DEPTH} levels"
        )));
    }
    if has_reserved_key(new) && !has_reserved_key(old) {
        return Err(ApiError::bad_request(ReservedKeyError.to_string()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api_machinery::untrusted_json::RESERVED_KEY;
    use serde_json::json;

    use super::check_limits;

    #[test]
    fn an_object_may_keep_the_reserved_key_but_not_gain_it() {
        let with_key = json!({"data": {RESERVED_KEY: "1"}}).to_string().into_bytes();

        assert!(check_limits(&with_key, b"").is_err());
        assert!(check_limits(&with_key, b"{}").is_err());
        assert!(check_limits(&with_key, &with_key).is_ok());
    }
}
