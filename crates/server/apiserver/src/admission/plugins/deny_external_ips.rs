//! DenyServiceExternalIPs: a Service cannot gain `externalIPs`, with which it could intercept traffic to any address.

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;

use super::{forbidden, is_core_resource};
use crate::types::AdmissionRequest;

pub fn validate(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if !is_core_resource(request, "services", "") {
        return Ok(());
    }
    let Some(new) = request.object.as_deref() else { return Ok(()) };

    let old_addresses = request.old.map(|old| old.array_at("/spec/externalIPs")).unwrap_or_default();
    if new.array_at("/spec/externalIPs").iter().all(|address| old_addresses.contains(address)) {
        return Ok(());
    }
    Err(forbidden(request, "Use of external IPs is denied by admission control"))
}
