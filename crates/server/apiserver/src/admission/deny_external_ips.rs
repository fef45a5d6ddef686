//! DenyServiceExternalIPs: a Service cannot gain `externalIPs`, with which it could intercept traffic to any address.

use api_machinery::status::ApiError;

use super::{forbidden, is};
use crate::references::{items, spec};
use crate::types::AdmissionRequest;

pub fn check(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(new) = request.object.as_deref().filter(|_| is(request, "services", "")) else { return Ok(()) };
    let had =
        |address| request.old.is_some_and(|old| items(spec(old), "externalIPs").any(|old| old == address));
    if items(spec(new), "externalIPs").all(had) {
        return Ok(());
    }
    Err(forbidden(request, "Use of external IPs is denied by admission control"))
}
