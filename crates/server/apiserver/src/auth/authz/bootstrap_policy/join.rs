//! The RBAC objects for joining nodes, as kubeadm sets them up: bootstrap token users get a node certificate, nodes
//! renew their own, and `cluster-info` is public.

use serde_json::{Value, json};

use super::AUTOUPDATE;
use crate::auth::authz::rbac::GROUP;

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

fn cluster_role(name: &str, rules: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": metadata(name), "rules": rules})
}

fn cluster_role_binding(name: &str, role: &str, subject: Subject) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRoleBinding", "metadata": metadata(name),
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": GROUP, "kind": subject.kind, "name": subject.name}],
    })
}

pub fn objects() -> Vec<Value> {
    let mut objects = Vec::from(cluster_info_access());
    objects.extend([
        // A joining node checks whether its name is taken.
        cluster_role(
            "kubeadm:get-nodes",
            json!([{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]),
        ),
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
        cluster_role("skiff:node-network", network_rules()),
        cluster_role_binding("skiff:node-network", "skiff:node-network", NETWORK),
        cluster_role("skiff:node-approver", approver_rules()),
        cluster_role_binding("skiff:node-approver", "skiff:node-approver", CONTROLLER_MANAGER),
    ]);
    objects
}

/// The Role and RoleBinding that let anonymous clients read `cluster-info`.
fn cluster_info_access() -> [Value; 2] {
    let name = "kubeadm:bootstrap-signer-clusterinfo";
    let mut metadata = metadata(name);
    metadata["namespace"] = "kube-public".into();

    let role = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "Role", "metadata": metadata,
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"], "resourceNames": ["cluster-info"]}],
    });
    let binding = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"apiGroup": GROUP, "kind": "Role", "name": name},
        "subjects": [{"apiGroup": GROUP, "kind": "User", "name": crate::types::ANONYMOUS}],
    });
    [role, binding]
}

fn network_rules() -> Value {
    json!([
        watch_rule("", &["endpoints", "nodes", "services"]),
        watch_rule("discovery.k8s.io", &["endpointslices"]),
        watch_rule("networking.k8s.io", &["servicecidrs"]),
        {"apiGroups": ["", "events.k8s.io"], "resources": ["events"], "verbs": ["create", "patch", "update"]},
    ])
}

fn watch_rule(group: &str, resources: &[&str]) -> Value {
    json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]})
}

/// Upstream's approver has no permission for these signers.
fn approver_rules() -> Value {
    let signers = ["kubernetes.io/kube-apiserver-client", "kubernetes.io/kubelet-serving"];
    json!([{
        "apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": signers,
        "verbs": ["approve"],
    }])
}
