//! Binding conditions: a pod is only bound once the drivers report that its devices are ready.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use pod_rules::resource_claims::{allocation, results};

/// How long after the allocation the conditions must be true.
const BINDING_TIMEOUT: SignedDuration = SignedDuration::from_secs(600);

/// Why a claim's devices will never be ready, so that it has to be allocated again.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BindingError {
    #[error("claim {claim} binding failed: reason={reason}, message={message:?}")]
    Failed { claim: String, reason: String, message: String },
    #[error("claim {claim} binding timeout")]
    Timeout { claim: String },
}

/// Whether the claim's devices are ready.
pub(super) fn are_met(claim: &ResourceClaim, now: Timestamp) -> Result<bool, BindingError> {
    let Some(allocation) = allocation(claim) else { return Ok(false) };
    let name = claim.metadata.name.as_deref().unwrap_or_default();

    let mut ready = true;
    for result in results(allocation) {
        let mut failures = result.binding_failure_conditions.iter().flatten();
        if let Some(failure) = failures.find_map(|kind| true_condition(claim, result, kind)) {
            return Err(BindingError::Failed {
                claim: name.to_owned(),
                reason: failure.reason.clone(),
                message: failure.message.clone(),
            });
        }

        let mut required = result.binding_conditions.iter().flatten();
        ready &= required.all(|kind| true_condition(claim, result, kind).is_some());
    }

    let allocated_at = allocation.allocation_timestamp.as_ref();
    if !ready && allocated_at.is_some_and(|time| now.duration_since(time.0) >= BINDING_TIMEOUT) {
        return Err(BindingError::Timeout { claim: name.to_owned() });
    }
    Ok(ready)
}

/// The condition of this type, if the driver reports it as true for an allocated device.
fn true_condition<'a>(
    claim: &'a ResourceClaim,
    result: &DeviceRequestAllocationResult,
    kind: &str,
) -> Option<&'a Condition> {
    let devices = claim.status.as_ref()?.devices.as_ref()?;
    let device = devices.iter().find(|device| {
        device.driver == result.driver
            && device.pool == result.pool
            && device.device == result.device
            && device.share_id == result.share_id
    })?;

    let conditions = device.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind && condition.status == "True")
}
