//! The writes without which no pod can start, and which therefore do not wait for a webhook whose pods are down. Pure.
//!
//! After an import, a restore or a power cut, a webhook's own pods do not run yet; `egress::webhook_pods` finds that out. Any
//! other webhook has its whole timeout and its failure policy for these writes too.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::subject::Subject;
use crate::admission::plugins::certificates::requested_subject;
use crate::storage::loopback;
use crate::types::{Operation, Sender};

/// The groups as which an agent requests its certificates.
const AGENT_GROUPS: [&str; 3] = ["system:bootstrappers", "system:nodes", "skiff:node-network"];

const NODE_USER: &str = "system:node:";

/// What an agent records on its Node when it starts.
const AGENT_ANNOTATIONS: [&str; 7] = [
    "alpha.kubernetes.io/provided-node-ip",
    pod_rules::host_ports::REPORT,
    pod_rules::local_path::DIRECTORY,
    "skiff.dev/certificate-authority",
    "skiff.local/vtep-mac",
    "skiff.local/wireguard-public-key",
    "volumes.kubernetes.io/controller-managed-attach-detach",
];

/// Whether the cluster has a Node of this name.
pub type HasNode<'a> = &'a dyn Fn(&str) -> bool;

/// Whether a server, a node or the pod network needs this write in order to start.
pub fn is_needed(subject: &Subject<'_>, object: Option<&Value>, has_node: HasNode<'_>) -> bool {
    // No deletion is needed, and no custom resource.
    let Some(object) = object else { return false };
    if subject.call().custom.is_some() {
        return false;
    }

    match subject.call().sender {
        Sender::InProcess if subject.user().name == loopback::identity().name => true,
        Sender::InProcess => is_needed_by_controllers(subject, object, has_node),
        Sender::Remote => is_needed_by_agent(subject, object, has_node),
        Sender::Impersonator => false,
    }
}

/// Controllers also write on behalf of users, as when they create pods. Those writes are not listed.
fn is_needed_by_controllers(subject: &Subject<'_>, object: &Value, has_node: HasNode<'_>) -> bool {
    let user = subject.user().name.as_str();
    if !matches!(user, "system:kube-controller-manager" | "system:kube-scheduler")
        && !user.starts_with("system:serviceaccount:kube-system:")
    {
        return false;
    }

    match &*subject.stored().plural {
        "leases" => subject.namespace() == "kube-system",
        // Pod CIDRs, and the taints of a node that was down.
        "nodes" => true,
        "certificatesigningrequests" => {
            let groups = object.array_at("/spec/groups");
            groups.iter().any(|group| AGENT_GROUPS.contains(&group.str_or_empty()))
                && is_for_existing_node(object, object.str_at("/spec/username"), has_node)
        }
        "configmaps" => matches!(subject.name(), "kube-root-ca.crt" | "cluster-info"),
        // They lead to the webhook's new pods. Mirrored ones have what a user wrote.
        "endpointslices" => {
            meta::label(object, "endpointslice.kubernetes.io/managed-by")
                == Some("endpointslice-controller.k8s.io")
        }
        _ => false,
    }
}

fn is_needed_by_agent(subject: &Subject<'_>, object: &Value, has_node: HasNode<'_>) -> bool {
    let user = subject.user();
    if !user.groups.iter().any(|group| AGENT_GROUPS.contains(&group.as_str())) {
        return false;
    }

    let is_its_own = user.name.strip_prefix(NODE_USER) == Some(subject.name());
    match &*subject.stored().plural {
        "certificatesigningrequests" => {
            subject.operation() == Operation::Create && is_for_existing_node(object, &user.name, has_node)
        }
        "leases" => is_its_own && subject.namespace() == "kube-node-lease",
        "csinodes" => is_its_own,
        // A webhook may be what keeps a new node, or a node's new label, from attracting pods.
        "nodes" => is_its_own && subject.old().is_some_and(|old| only_reports_state(old, object)),
        _ => false,
    }
}

/// Whether a CSR is for one of the certificates of a Node that the cluster has. An import and a snapshot have their Nodes, whose
/// machines need new certificates. A webhook may be what decides which other machines join.
fn is_for_existing_node(csr: &Value, requester: &str, has_node: HasNode<'_>) -> bool {
    let (prefix, group) = match csr.str_at("/spec/signerName") {
        "kubernetes.io/kube-apiserver-client-kubelet" | "kubernetes.io/kubelet-serving" => {
            (NODE_USER, "system:nodes")
        }
        "kubernetes.io/kube-apiserver-client" => ("skiff:node-network:", "skiff:node-network"),
        _ => return false,
    };
    let Some(Ok(requested)) = requested_subject(csr) else { return false };
    let Some(node) = requested.common_name.strip_prefix(prefix) else { return false };

    let is_for_requester = match requester.strip_prefix(NODE_USER) {
        Some(own) => own == node,
        // A token has no node's name.
        None => requester.starts_with("system:bootstrap:"),
    };
    is_for_requester && requested.organizations == [group] && has_node(node)
}

/// Whether an update of a Node changes no more than its status and the agent's own annotations.
fn only_reports_state(old: &Value, new: &Value) -> bool {
    let fixed = ["/spec", "/metadata/labels", "/metadata/finalizers", "/metadata/ownerReferences"];
    if fixed.iter().any(|pointer| old.pointer(pointer) != new.pointer(pointer)) {
        return false;
    }

    for node in [old, new] {
        let Some(annotations) = node["metadata"]["annotations"].as_object() else { continue };
        for key in annotations.keys() {
            if meta::annotation(old, key) != meta::annotation(new, key)
                && !AGENT_ANNOTATIONS.contains(&key.as_str())
            {
                return false;
            }
        }
    }
    true
}
