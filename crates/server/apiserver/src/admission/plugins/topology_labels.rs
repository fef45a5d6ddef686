//! PodTopologyLabels (KEP-4742): copies the zone and region labels of a node to its pods, for use through the downward
//! API.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::is_core_resource;
use crate::types::{AdmissionRequest, Lookup, Operation};

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Adds the labels to a Binding, or to a new pod that already has a node. They replace the pod's own, so that
/// they can be trusted.
pub async fn admit(lookup: &dyn Lookup, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    let node_pointer = match request.operation {
        Operation::Create if is_core_resource(request, "pods", "") => "/spec/nodeName",
        Operation::Create if is_core_resource(request, "pods", "binding") => "/target/name",
        _ => return Ok(()),
    };
    let Some(object) = request.object.as_deref_mut() else { return Ok(()) };
    let name = object.str_at(node_pointer).to_owned();
    if name.is_empty() {
        return Ok(());
    }

    for label in LABELS {
        if let Some(value) = lookup.node_label(&name, label).await? {
            meta::set_label(object, label, &value);
        }
    }
    Ok(())
}

/// Copies the labels of a Binding to the pod that it binds.
pub fn copy_to_pod(binding: &Value, pod: &mut Value) {
    for (label, value) in meta::labels(binding).into_iter().flatten() {
        meta::set_label(pod, label, value.str_or_empty());
    }
}
