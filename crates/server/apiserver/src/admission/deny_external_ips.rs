//! DenyServiceExternalIPs: a Service cannot gain `externalIPs`, with which it could intercept traffic to any address.

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;

use super::{forbidden, is_core_resource};
use crate::types::AdmissionRequest;

pub fn validate(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(new) = request.object.as_deref().filter(|_| is_core_resource(request, "services", "")) else {
        return Ok(());
    };
    let had = |address| {
        request.old.is_some_and(|old| old.array_at("/spec/externalIPs").iter().any(|old| old == address))
    };
    if new.array_at("/spec/externalIPs").iter().all(had) {
        return Ok(());
    }
    Err(forbidden(request, "Use of external IPs is denied by admission control"))
}
