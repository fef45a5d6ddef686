//! The `allocatedResourcesStatus` of containers that use ResourceClaims.

use k8s_openapi::api::core::v1::{
    Pod, PodStatus, ResourceClaim as ContainerClaim, ResourceHealth, ResourceStatus,
};
use pod_rules::resource_claims::ClaimReference;

use super::checkpoint::ClaimKey;
use super::{DraManager, serves_any_request};
use crate::rules::pod::{namespace, spec, uid};

const PREFIX: &str = "claim:";

impl DraManager {
    /// Adds the health of each container's claimed devices to that of its device plugins' devices.
    pub fn set_health_status(&self, pod: &Pod, status: &mut PodStatus) {
        for reported in status.container_statuses.iter_mut().flatten() {
            let container = spec(pod).containers.iter().find(|container| container.name == reported.name);
            let claims = container.and_then(|container| container.resources.as_ref()?.claims.as_ref());

            let mut resources = reported.allocated_resources_status.take().unwrap_or_default();
            resources.retain(|resource| !resource.name.starts_with(PREFIX));
            resources.extend(claims.into_iter().flatten().filter_map(|claim| self.claim_health(pod, claim)));
            reported.allocated_resources_status = (!resources.is_empty()).then_some(resources);
        }
    }

    fn claim_health(&self, pod: &Pod, claim: &ContainerClaim) -> Option<ResourceStatus> {
        let entry = spec(pod).resource_claims.iter().flatten().find(|entry| entry.name == claim.name)?;
        let key = ClaimKey::new(namespace(pod), ClaimReference::of(pod, entry).name()?);
        let state = self.claim_state(&key).filter(|state| state.pods.contains(uid(pod)))?;
        let request = claim.request.as_deref().unwrap_or_default();

        let mut devices: Vec<ResourceHealth> = Vec::new();
        for (driver, driver_state) in &state.drivers {
            for device in driver_state.devices.iter().filter(|device| serves_any_request(device, &[request]))
            {
                let resource_id = match device.cdi_device_ids.first() {
                    Some(id) => id.clone(),
                    None => format!("{driver}/{}/{}", device.pool_name, device.device_name),
                };
                // Devices may share a CDI device, and the API refuses a repeated ID.
                if devices.iter().all(|other| other.resource_id != resource_id) {
                    let health = self.plugins.health_of(driver, device);
                    devices.push(ResourceHealth {
                        resource_id,
                        health: Some(health.status.to_owned()),
                        message: health.message,
                    });
                }
            }
        }
        if devices.is_empty() {
            return None;
        }

        let separator = if request.is_empty() { "" } else { "/" };
        let name = format!("{PREFIX}{}{separator}{request}", claim.name);
        Some(ResourceStatus { name, resources: Some(devices) })
    }
}
