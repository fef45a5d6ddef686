//! Why a kubelet could not start a pod, or would not keep it running. A simulated node would start any. Pure.

use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::{affinity, resources, taints};
use serde_json::Value;
use why::{PodSource, Text, text};

use crate::finding::Subject;
use crate::images;
use crate::objects::{
    containers, fields, port_number, pvc_names, same_container, security_setting, volume_of,
};
use crate::prepare::PreparedCluster;
use crate::state::State;

pub const PROBES: [&str; 3] = ["startupProbe", "readinessProbe", "livenessProbe"];

/// The first thing that keeps a pod of a workload from running on any node.
pub fn obstacle(
    cluster: &PreparedCluster,
    objects: &Objects,
    workload: &Subject,
    pod: &Value,
) -> Option<Text> {
    for source in why::pod_sources(&pod["spec"]).iter().filter(|source| !source.is_optional) {
        if has_source(cluster, objects, &workload.namespace, source) == Some(false) {
            let key =
                if source.key.is_empty() { Text::default() } else { text!(" with the key {}", source.key) };
            return Some(text!("there is no {} {}{}", source.kind, source.name, key));
        }
    }

    let sockets = cluster.precedents.sockets_of(workload, pod, objects);
    // Only a check of images needs the node, which is large.
    let node = pod["spec"]["nodeName"].as_str().filter(|_| !cluster.images.is_empty());
    let node = node.and_then(|name| objects.get("nodes", "", name)).unwrap_or_default();

    containers(pod).into_iter().find_map(|container| {
        let problem = images::obstacle(&cluster.images, container, &node)
            .or_else(|| forbidden_root(cluster.precedents.pods.get(workload), pod, container))
            .or_else(|| closed_probe_port(container, sockets.as_deref()))
            .or_else(|| insufficient_memory(cluster, workload, container))?;
        Some(text!("container {} {}", container.str_field("name"), problem))
    })
}

/// Whether a ConfigMap or Secret exists with the key; `None` if that is not known.
pub fn has_source(
    cluster: &PreparedCluster,
    objects: &Objects,
    namespace: &str,
    source: &PodSource,
) -> Option<bool> {
    let resource = if source.kind == "Secret" { "secrets" } else { "configmaps" };
    let Some(object) = objects.get(resource, namespace, &source.name) else {
        return cluster.has_read(resource, namespace).then_some(false);
    };

    let key = source.key.as_str();
    let is_tls_key = object["type"] == "kubernetes.io/tls" && matches!(key, "tls.crt" | "tls.key");
    if key.is_empty() || is_tls_key || !object["data"][key].is_null() || !object["binaryData"][key].is_null()
    {
        return Some(true);
    }

    // The copy has a Secret's keys only if the change has written them.
    let has_known_keys = source.kind != "Secret" || fields(&object["data"]).next().is_some();
    has_known_keys.then_some(false)
}

fn forbidden_root(today: Option<&Value>, pod: &Value, container: &Value) -> Option<Text> {
    if *security_setting(pod, container, "runAsNonRoot") != true {
        return None;
    }
    match security_setting(pod, container, "runAsUser").as_u64() {
        Some(0) => return Some("has both runAsNonRoot and runAsUser 0".into()),
        Some(_) => return None,
        None => {}
    }

    let today = today?;
    let old = same_container(today, container)?;
    let has_user_of_image =
        old["image"] == container["image"] && security_setting(today, old, "runAsUser").is_null();
    if has_user_of_image && running_user(today, old) == Some(0) {
        return Some("has runAsNonRoot, and its image runs as root".into());
    }
    None
}

/// The user ID that the runtime reports for a container.
pub fn running_user(pod: &Value, container: &Value) -> Option<u64> {
    let status = pod
        .array_at("/status/containerStatuses")
        .iter()
        .find(|status| status["name"] == container["name"])?;
    status["user"]["linux"]["uid"].as_u64()
}

/// The request of a probe, unless it runs a command.
pub fn probe_request(probe: &Value) -> Option<&Value> {
    ["httpGet", "tcpSocket", "grpc"].iter().find_map(|field| probe.get(field))
}

fn closed_probe_port(container: &Value, sockets: Option<&[Value]>) -> Option<Text> {
    for probe in PROBES {
        let Some(request) = probe_request(&container[probe]) else { continue };
        match port_number(&request["port"], &[container]) {
            // The kubelet ignores a probe that it cannot run, so that of liveness never fails and the others never pass.
            None if probe == "livenessProbe" => {}
            None => return Some(text!("has no port named {} for its {}", request["port"], probe)),
            Some(port) => {
                let is_closed =
                    sockets.is_some_and(|sockets| !sockets.iter().any(|socket| socket["port"] == port));
                if is_closed && request["host"].is_null() {
                    return Some(text!(
                        "fails its {}: going by today's pod and its new settings, nothing listens on port {}",
                        probe,
                        port
                    ));
                }
            }
        }
    }
    None
}

/// In bytes. `kind` is `limits` or `requests`.
pub fn memory(container: &Value, kind: &str) -> Option<i64> {
    Quantity::from_json(container["resources"][kind].get("memory")?).map(Quantity::units)
}

/// The working set of today's container with that name, in bytes.
pub fn memory_usage(cluster: &PreparedCluster, workload: &Subject, container: &Value) -> Option<i64> {
    let all = cluster.precedents.metrics.get(workload)?.array_field("containers");
    let own = all.iter().find(|own| own["name"] == container["name"])?;
    Quantity::from_json(&own["usage"]["memory"]).map(Quantity::units)
}

fn insufficient_memory(cluster: &PreparedCluster, workload: &Subject, container: &Value) -> Option<Text> {
    let limit = memory(container, "limits")?;
    let usage = memory_usage(cluster, workload, container)?;
    let today = same_container(cluster.precedents.pods.get(workload)?, container)?;
    if usage <= limit || limit == 0 || memory(today, "limits") == Some(limit) {
        return None;
    }
    Some(text!("uses {} MiB today, and its memory limit is {} MiB", usage >> 20, limit >> 20))
}

/// A volume that can be attached to only one node, and that a pod on another still has. `is_waiting` is given pods' keys.
pub fn attached_elsewhere(state: &State, pod: &Value, is_waiting: &dyn Fn(&str) -> bool) -> Option<Text> {
    let namespace = meta::namespace(pod);
    for pvc in pvc_names(pod).into_iter().filter(|pvc| attaches_to_one_node(&state.objects, namespace, pvc)) {
        for (key, other) in &state.pods {
            let has_pvc =
                other.workload.namespace == namespace && other.mounted_pvcs.iter().any(|own| own == pvc);
            if has_pvc && !other.node.is_empty() && pod["spec"]["nodeName"] != other.node && !is_waiting(key)
            {
                return Some(text!(
                    "the ReadWriteOnce volume of PVC {} stays attached to {}, for {}",
                    pvc,
                    other.node,
                    other.name
                ));
            }
        }
    }
    None
}

fn attaches_to_one_node(objects: &Objects, namespace: &str, pvc: &str) -> bool {
    let volume = volume_of(objects, namespace, pvc).unwrap_or_default();
    let is_attached = match volume["spec"]["csi"]["driver"].as_str() {
        Some(driver) => objects
            .get("csidrivers.storage.k8s.io", "", driver)
            .is_none_or(|driver| driver["spec"]["attachRequired"] != false),
        None => ["awsElasticBlockStore", "azureDisk", "cinder", "gcePersistentDisk"]
            .iter()
            .any(|disk| volume["spec"][disk].is_object()),
    };
    is_attached
        && !volume.array_at("/spec/accessModes").iter().any(|mode| mode.str_or_empty().ends_with("Many"))
}

/// Whether one of the nodes would take the pod if it were empty.
pub fn fits_an_empty_node(pod: &Value, nodes: &[Node]) -> bool {
    let Some(pod) = why::decode_as::<Pod>(pod) else { return false };
    let requests = resources::requests(&pod);

    nodes.iter().any(|node| {
        let allocatable = resources::allocatable(node);
        is_eligible(&pod, node)
            && requests.milli_cpu <= allocatable.milli_cpu
            && requests.memory <= allocatable.memory
    })
}

/// Whether a pod selects a node, and tolerates its taints.
pub fn is_eligible(pod: &Pod, node: &Node) -> bool {
    let node_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    affinity::matches_required(pod, node)
        && taints::untolerated(pod, node_taints, &["NoSchedule", "NoExecute"]).is_none()
}

pub fn working_nodes(state: &State) -> Vec<Node> {
    let nodes = state.objects.list("nodes").filter(|node| !state.down_nodes.contains(meta::name(node)));
    nodes.filter_map(|node| why::decode_as(&node)).collect()
}
