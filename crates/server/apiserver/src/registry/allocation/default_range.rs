//! The default ServiceCIDR `kubernetes`, created from `--service-cluster-ip-range`. Later changes of the flag do not
//! modify it, except to add a second address family.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::addresses;
use super::allocator::ServiceAllocator;
use crate::storage::loopback::{ControllerContext, json_request};
use crate::types::error::StartError;

const NAME: &str = "kubernetes";
const PATH: &str = "/apis/networking.k8s.io/v1/servicecidrs/kubernetes";

pub fn default_service_cidr(allocator: &ServiceAllocator) -> Value {
    let texts: Vec<String> = allocator.ranges().map(|range| range.to_string()).collect();
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": NAME},
        "spec": {"cidrs": texts},
    })
}

/// Sets the `Ready` condition if it is missing: the first Services need addresses before any controller runs.
pub async fn declare_ready(context: &ControllerContext, wanted: &Value) -> Result<(), StartError> {
    let failed =
        |error: kube::Error| StartError::of_request(format!("the status of ServiceCIDR {NAME}"), &error);

    let mut object: Value =
        context.client.request(json_request("GET", PATH, &Value::Null)).await.map_err(failed)?;
    if !addresses::ranges(&object).eq(addresses::ranges(wanted)) {
        let found = &object["spec"]["cidrs"];
        let flags = &wanted["spec"]["cidrs"];
        tracing::warn!(%found, %flags, "the default ServiceCIDR does not match --service-cluster-ip-range; leaving it unchanged");
    }

    let has_condition =
        object.array_at("/status/conditions").iter().any(|condition| condition.str_field("type") == "Ready");
    if has_condition || meta::is_deleting(&object) {
        return Ok(());
    }

    object["status"] = json!({"conditions": [{
        "type": "Ready", "status": "True", "reason": "", "message": "Kubernetes default Service CIDR is ready",
        "lastTransitionTime": context.clock.now_rfc3339(),
    }]});
    match context.client.request::<Value>(json_request("PUT", &format!("{PATH}/status"), &object)).await {
        Ok(_) => Ok(()),
        // Another server was faster.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(error) => Err(failed(error)),
    }
}
