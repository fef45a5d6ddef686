//! The RBAC objects for joining nodes, as kubeadm sets them up: bootstrap token users get a node certificate, nodes
//! renew their own, and `cluster-info` is public.

use serde_json::{Value, json};

use super::AUTOUPDATE;
use crate::authz::rbac::GROUP;

/// The user or group of a binding.
struct Subject {
    kind: &'static str,
    name: &'static str,
}

const CONTROLLER_MANAGER: Subject = Subject { kind: "User", name: super::CONTROLLER_MANAGER };
const BOOTSTRAPPERS: Subject = Subject { kind: "Group", name: "system:bootstrappers" };
const NODES: Subject = Subject { kind: "Group", name: "system:nodes" };
/// The group of kube-proxy, DNS and the pod network on joined nodes. A node is issued a certificate for it.
const NETWORK: Subject = Subject { kind: "Group", name: "skiff:node-network" };
const SIGNING: &str = "system:certificates.k8s.io:certificatesigningrequests";

fn metadata(name: &str) -> Value {
    json!({
        "name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}, "annotations": {AUTOUPDATE: "true"},
    })
}

fn cluster_role_binding(name: &str, role: &str, subject: Subject) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRoleBinding", "metadata": metadata(name),
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": GROUP, "kind": subject.kind, "name": subject.name}],
    })
}

pub fn objects() -> Vec<Value> {
    let rule = |resource: &str, names: &[&str]| {
        let mut rule = json!({"apiGroups": [""], "resources": [resource], "verbs": ["get"]});
        if !names.is_empty() {
            rule["resourceNames"] = json!(names);
        }
        rule
    };
    let info = "kubeadm:bootstrap-signer-clusterinfo";
    let mut role = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "Role", "metadata": metadata(info),
        "rules": [rule("configmaps", &["cluster-info"])],
    });
    role["metadata"]["namespace"] = "kube-public".into();
    let mut binding = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "RoleBinding", "metadata": metadata(info),
        "roleRef": {"apiGroup": GROUP, "kind": "Role", "name": info},
        "subjects": [{"apiGroup": GROUP, "kind": "User", "name": crate::types::ANONYMOUS}],
    });
    binding["metadata"]["namespace"] = "kube-public".into();
    let nodes = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": metadata("kubeadm:get-nodes"),
        "rules": [rule("nodes", &[])],
    });
    let watch_rule = |group: &str, resources: &[&str]| json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]});
    let network = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": metadata("skiff:node-network"),
        "rules": [
            watch_rule("", &["endpoints", "nodes", "services"]),
            watch_rule("discovery.k8s.io", &["endpointslices"]),
            watch_rule("networking.k8s.io", &["servicecidrs"]),
            json!({
                "apiGroups": ["", "events.k8s.io"], "resources": ["events"], "verbs": ["create", "patch", "update"],
            }),
        ],
    });
    // Beyond what upstream's approver may.
    let signers = ["kubernetes.io/kube-apiserver-client", "kubernetes.io/kubelet-serving"];
    let approver = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": metadata("skiff:node-approver"),
        "rules": [{
            "apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": signers,
            "verbs": ["approve"],
        }],
    });
    vec![
        role,
        binding,
        nodes,
        // Whether the name is taken.
        cluster_role_binding("kubeadm:get-nodes", "kubeadm:get-nodes", BOOTSTRAPPERS),
        cluster_role_binding("kubeadm:kubelet-bootstrap", "system:node-bootstrapper", BOOTSTRAPPERS),
        cluster_role_binding(
            "kubeadm:node-autoapprove-bootstrap",
            &format!("{SIGNING}:nodeclient"),
            BOOTSTRAPPERS,
        ),
        cluster_role_binding(
            "kubeadm:node-autoapprove-certificate-rotation",
            &format!("{SIGNING}:selfnodeclient"),
            NODES,
        ),
        network,
        cluster_role_binding("skiff:node-network", "skiff:node-network", NETWORK),
        approver,
        cluster_role_binding("skiff:node-approver", "skiff:node-approver", CONTROLLER_MANAGER),
    ]
}
