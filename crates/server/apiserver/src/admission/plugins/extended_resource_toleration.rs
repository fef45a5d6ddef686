//! ExtendedResourceToleration: a pod that requests an extended resource tolerates the `NoSchedule` taint of the same name.
//! Nodes with GPUs can then be tainted to keep all other pods off them.

use std::collections::BTreeSet;

use api_machinery::value_ext::ValueExt;
use pod_rules::resources;
use serde_json::{Value, json};

use super::{is_core_resource, list_mut};
use crate::types::{AdmissionRequest, Operation};

pub fn admit(request: &mut AdmissionRequest<'_>) {
    if !is_core_resource(request, "pods", "")
        || !matches!(request.operation, Operation::Create | Operation::Update)
    {
        return;
    }
    let Some(spec) = request.object.as_deref_mut().and_then(|pod| pod.get_mut("spec")) else { return };
    let extended = requested_extended_resources(spec);
    if extended.is_empty() {
        return;
    }

    let Some(tolerations) = list_mut(spec, "tolerations") else { return };
    for resource in extended {
        let is_tolerated = tolerations.iter().any(|toleration| {
            toleration.str_field("key") == resource
                && toleration["operator"] == "Exists"
                && toleration["effect"] == "NoSchedule"
        });
        if !is_tolerated {
            tolerations.push(json!({"key": resource, "operator": "Exists", "effect": "NoSchedule"}));
        }
    }
}

fn requested_extended_resources(spec: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for container in spec.array_field("containers").iter().chain(spec.array_field("initContainers")) {
        if let Value::Object(requests) = &container["resources"]["requests"] {
            names.extend(requests.keys().filter(|name| resources::is_extended(name)).cloned());
        }
    }
    names
}
