//! The resources that a pod's status shows for the pod as a whole.

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use pod_rules::amounts::{self, Amounts, Side};
use pod_rules::resources::ResourceList;
use serde_json::{Value, json};
use small_code::CollectBTree;

use crate::rules::pod::{all_containers, init_containers, spec};
use crate::rules::podspec::container_limit;

pub(super) const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];

pub(super) struct Totals {
    /// For `status.allocatedResources`.
    pub allocated: Option<ResourceList>,
    /// For `status.resources`.
    pub resources: Option<ResourceRequirements>,
}

/// The pod-level resources, or else the sums of the containers' with the pod's overhead.
pub(super) fn totals(pod: &Pod) -> Totals {
    if let Some(pod_level) = &spec(pod).resources {
        return Totals { allocated: pod_level.requests.clone(), resources: Some(pod_level.clone()) };
    }

    let summed_fields = json!({"spec": {
        "containers": resource_fields(&spec(pod).containers),
        "initContainers": resource_fields(init_containers(pod)),
        "overhead": spec(pod).overhead,
    }});
    let mut requests = amounts::of_pod(&summed_fields, Side::Requests);
    let mut limits = amounts::of_pod(&summed_fields, Side::Limits);
    let allocated = to_list(&requests);

    // Upstream reads these from the pod's cgroup, which one unlimited container leaves unlimited.
    requests.retain(|name, _| RESIZABLE_RESOURCES.contains(&name.as_str()));
    limits.retain(|name, _| {
        RESIZABLE_RESOURCES.contains(&name.as_str())
            && all_containers(pod).all(|container| container_limit(container, name).is_some())
    });
    if requests.is_empty() && limits.is_empty() {
        return Totals { allocated, resources: None };
    }

    let resources =
        ResourceRequirements { requests: to_list(&requests), limits: to_list(&limits), claims: None };
    Totals { allocated, resources: Some(resources) }
}

fn resource_fields(containers: &[Container]) -> Value {
    containers
        .iter()
        .map(|container| json!({"resources": container.resources, "restartPolicy": container.restart_policy}))
        .collect()
}

fn to_list(amounts: &Amounts) -> Option<ResourceList> {
    if amounts.is_empty() {
        return None;
    }
    Some(amounts.iter().map(|(name, amount)| (name.clone(), as_stored(*amount))).collect_btree())
}

/// A binary sum without a suffix is read back as decimal. A status that differs from the stored one would be written for ever.
fn as_stored(amount: Quantity) -> ApiQuantity {
    ApiQuantity(Quantity::parse(&amount.to_string()).unwrap_or(amount).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_without_pod_level_resources_shows_its_containers_sums() {
        let main = json!({"cpu": "500m", "memory": "512Mi", "example.com/gpu": "1"});
        let sidecar = json!({"requests": {"cpu": "400m", "memory": "512Mi"}, "limits": {"memory": "1Gi"}});
        let pod = json!({"spec": {
            "containers": [{"name": "main", "resources": {"requests": main, "limits": main}}],
            "initContainers": [{"name": "sidecar", "restartPolicy": "Always", "resources": sidecar}],
            "overhead": {"cpu": "100m"},
        }});

        let Totals { allocated, resources } = totals(&serde_json::from_value(pod).expect("a pod"));
        assert_eq!(json!(allocated), json!({"cpu": "1", "memory": "1Gi", "example.com/gpu": "1"}));
        assert_eq!(
            json!(resources),
            json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "1536Mi"}})
        );
    }

    #[test]
    fn a_sum_of_mixed_units_is_written_as_the_api_server_stores_it() {
        let [binary, decimal] = ["1000Ki", "1k"].map(|text| Quantity::parse(text).expect("a quantity"));
        assert_eq!(as_stored(binary.plus(decimal)).0, "1025k");
    }
}
