//! The programs outside the copy that could help a pod which does not start in it.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Node;
use pod_rules::local_path;
use pod_rules::volumes::{NO_PROVISIONER, PROVISIONER, ephemeral_name};
use serde_json::{Value, json};
use why::{Text, text};

use super::comparison::Comparison;
use crate::objects::{CRDS, HOSTNAME, node_requirements, pvc_names, volume_of};
use crate::pods::condition;
use crate::precedents::readiness_gates;
use crate::prepare::nodes::copy_of;
use crate::startup::fits_an_empty_node;
use crate::state::State;

const KARPENTER: &str = "karpenter";

/// The program that adds nodes for Pending pods.
pub struct NodeAutoscaler {
    name: &'static str,
    /// A new node like each of today's.
    new_nodes: Vec<Node>,
}

impl NodeAutoscaler {
    /// A cloud that runs it outside the cluster still leaves its status or its CRDs.
    pub fn find(state: &State) -> Option<NodeAutoscaler> {
        let mut keys = ["configmaps", CRDS, "deployments.apps"]
            .into_iter()
            .flat_map(|resource| state.objects.entries(resource));
        let name = keys.find_map(|(key, _)| {
            ["cluster-autoscaler", KARPENTER].into_iter().find(|name| key.contains(name))
        })?;

        let new_nodes = state
            .objects
            .list("nodes")
            .filter_map(|node| why::decode_as(&copy_of(&node, "new.what-if.skiff.dev")));
        Some(NodeAutoscaler { name, new_nodes: new_nodes.collect() })
    }

    pub fn could_help(&self, state: &State, pod: &Value) -> bool {
        let namespace = meta::namespace(pod);
        for pvc in pvc_names(pod) {
            let volume = volume_of(&state.objects, namespace, pvc).unwrap_or_default();
            let is_local =
                node_requirements(&volume).iter().any(|requirement| requirement["key"] == HOSTNAME);
            if is_local || !state.objects.contains("persistentvolumeclaims", namespace, pvc) {
                return false;
            }
        }

        // Karpenter chooses a machine for the pod. The Cluster Autoscaler only grows groups.
        let is_pinned = meta::controller(pod).is_some_and(|owner| owner["kind"] == "DaemonSet")
            || pod["spec"]["nodeSelector"][HOSTNAME].is_string();
        !is_pinned && (self.name == KARPENTER || fits_an_empty_node(pod, &self.new_nodes))
    }
}

/// Why a pod that does not start in the copy could start in the cluster, as the predicate of a sentence. The pod may be null.
pub fn outside_help(state: &State, pod: &Value, autoscaler: Option<&NodeAutoscaler>) -> Option<Text> {
    let spec = pod.get("spec")?;
    if spec["nodeName"].is_string() {
        let gate = readiness_gates(pod).find(|gate| condition(pod, gate)["status"] != "True")?;
        return Some(text!("waits for the controller of the readiness gate {}", gate));
    }
    if spec["schedulerName"] != "default-scheduler" {
        return Some(text!("uses the scheduler {}, which is not simulated", spec.str_field("schedulerName")));
    }
    if let Some(gate) = spec["schedulingGates"][0]["name"].as_str() {
        return Some(text!("waits for the controller of the scheduling gate {}", gate));
    }

    for volume in spec.array_field("volumes") {
        let named = volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
        let name = named.unwrap_or_else(|| ephemeral_name(meta::name(pod), volume.str_field("name")));
        let pvc =
            state.objects.get("persistentvolumeclaims", meta::namespace(pod), &name).unwrap_or_default();
        if let Some(provisioner) = meta::annotation(&pvc, PROVISIONER)
            && pvc["status"]["phase"] == "Pending"
            && ![local_path::PROVISIONER, NO_PROVISIONER].contains(&provisioner)
        {
            return Some(text!("needs a new volume from {}, which is not simulated", provisioner));
        }
    }

    let autoscaler = autoscaler.filter(|autoscaler| autoscaler.could_help(state, pod))?;
    Some(text!("may get a new node from the autoscaler {}; try that with --add-node", autoscaler.name))
}

/// Like [`outside_help`], for a pod that waits for a Secret while the change grants the permission to create Secrets.
/// Operators create their certificates that way.
pub fn secret_from_operator(comparison: &Comparison<'_>, pod: &Value) -> Option<Text> {
    let needed = [json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]})];
    let may_create =
        |role: &Value| apiserver::lost_permissions(&needed, role.array_field("rules")).is_empty();
    let role = comparison.edits.iter().find(|edit| may_create(&edit.new) && !may_create(&edit.old))?;

    let missing = why::pod_sources(&pod["spec"]).into_iter().find(|source| {
        source.kind == "Secret"
            && !source.is_optional
            && !comparison.after.objects.contains("secrets", meta::namespace(pod), &source.name)
    })?;
    Some(text!("waits for the Secret {}, which a program with {} may create", missing.name, role.subject))
}
