//! The object in the body of a create or an update. A value of the wrong type makes it a bad request, as in upstream's
//! typed decoders; in the result of a patch the same value is invalid (422).

use api_machinery::status::{ApiError, Reason};
use api_machinery::structural::FieldValidation;
use serde_json::Value;

use super::decode::{self, Body};
use super::route::ResourceCall;

/// Decodes an object of the call's resource, in its stored form.
pub fn object(
    call: &ResourceCall,
    body: &Body,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    decode::object(call, body, validation, warnings).map_err(|error| {
        if error.reason() != Reason::Invalid {
            return error;
        }
        let (kind, version) = (&call.resource.kind, &call.resource.version);
        let problems = error.message().split_once(" is invalid: ").map_or(error.message(), |(_, rest)| rest);
        ApiError::bad_request(format!(
            "{kind} in version {version:?} cannot be handled as a {kind}: {problems}"
        ))
    })
}
