//! The EndpointSlices of a node that is on its own, whose pods have new addresses. Pure.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::pods;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// The saved slices without their outdated endpoints, and one slice for each family of each pod that a Service selects.
///
/// A pod's slice exists also while it is empty, so the names never change.
pub(crate) fn slices(
    node: &str,
    services: &[Value],
    own_pods: &[Value],
    mut saved: Vec<Value>,
) -> Vec<Value> {
    let mut added = Vec::new();
    let mut served_here = Vec::new();
    for service in services {
        for pod in own_pods.iter().filter(|pod| selects(service, pod)) {
            if pods::is_ready(pod) {
                served_here.push((&service["metadata"]["namespace"], &service["metadata"]["name"]));
            }
            for family in service.array_at("/spec/ipFamilies") {
                added.push(slice_of_pod(node, service, pod, family.str_or_empty()));
            }
        }
    }

    for slice in &mut saved {
        let metadata = &slice["metadata"];
        if metadata["labels"][MANAGER_LABEL] != CONTROLLER {
            continue;
        }

        // Other nodes may be down too, so their pods are only the last resort.
        let is_served_here =
            served_here.contains(&(&metadata["namespace"], &metadata["labels"][SERVICE_LABEL]));
        if let Some(endpoints) = slice["endpoints"].as_array_mut() {
            endpoints.retain(|endpoint| !is_served_here && endpoint["nodeName"] != node);
        }
    }

    saved.extend(added);
    saved
}

fn selects(service: &Value, pod: &Value) -> bool {
    let Some(selector) = service["spec"]["selector"].as_object() else { return false };
    !selector.is_empty()
        && service["spec"]["type"] != "ExternalName"
        && service["metadata"]["namespace"] == pod["metadata"]["namespace"]
        && selector.iter().all(|(label, value)| pod["metadata"]["labels"][label] == *value)
}

fn slice_of_pod(node: &str, service: &Value, pod: &Value, family: &str) -> Value {
    let name = service.str_at("/metadata/name");
    let mut labels = service["metadata"]["labels"].clone();
    labels[SERVICE_LABEL] = name.into();
    labels[MANAGER_LABEL] = CONTROLLER.into();
    if service["spec"]["clusterIP"] == "None" {
        labels["service.kubernetes.io/headless"] = "".into();
    }

    let addresses = pod.array_at("/status/podIPs").iter().map(|entry| entry.str_field("ip"));
    let in_family = addresses.filter(|address| address.contains(':') == (family == "IPv6"));
    let endpoints: Vec<Value> =
        in_family.take(1).map(|address| endpoint(node, service, pod, address)).collect();
    let ports: Vec<Value> =
        service.array_at("/spec/ports").iter().filter_map(|port| port_of(port, pod)).collect();

    json!({
        "metadata": {
            "namespace": service["metadata"]["namespace"], "name": format!("{name}-{}-{family}", pods::uid(pod)),
            "resourceVersion": "0", "labels": labels,
        },
        "addressType": family, "endpoints": endpoints, "ports": ports,
    })
}

fn endpoint(node: &str, service: &Value, pod: &Value, address: &str) -> Value {
    let is_serving = pods::is_ready(pod);
    let is_ready = is_serving || service["spec"]["publishNotReadyAddresses"] == true;
    let metadata = &pod["metadata"];
    let mut endpoint = json!({
        "addresses": [address], "nodeName": node,
        "conditions": {"ready": is_ready, "serving": is_serving, "terminating": false},
        "targetRef": {"kind": "Pod", "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]},
    });

    if pod["spec"]["subdomain"] == service["metadata"]["name"] {
        endpoint["hostname"] = pod["spec"]["hostname"].clone();
    }
    endpoint
}

/// `None` if the pod has no port of the target's name.
fn port_of(port: &Value, pod: &Value) -> Option<Value> {
    let number = match &port["targetPort"] {
        Value::String(name) => {
            let sidecars =
                pod.array_at("/spec/initContainers").iter().filter(|init| init["restartPolicy"] == "Always");
            let containers = pod.array_at("/spec/containers").iter().chain(sidecars);
            let mut declared = containers.flat_map(|container| container.array_field("ports"));
            &declared.find(|one| one["name"] == *name && one["protocol"] == port["protocol"])?["containerPort"]
        }
        Value::Null => &port["port"],
        number => number,
    };
    Some(json!({"name": port.str_field("name"), "protocol": port["protocol"], "port": number}))
}
