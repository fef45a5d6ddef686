//! What a node may and may not write, as a table.

use std::sync::Arc;

use api_machinery::resource::{Resource, Scope};
use serde_json::json;

use super::*;
use crate::admission::plugins::testing::{Objects, Write, resource};
use crate::types::UserInfo;

fn node_user() -> UserInfo {
    UserInfo::new("system:node:a", &["system:nodes", "system:authenticated"])
}

fn nodes() -> Resource {
    resource("", "Node", "nodes", Scope::Cluster)
}

async fn refusal(lookup: &Arc<Objects>, mut write: Write) -> Option<String> {
    let authorizer = Authorizer::new(lookup.clone());
    let error = admit(&**lookup, &authorizer, &write.request()).await.err()?;
    assert_eq!(error.code(), 403, "{error}");
    Some(error.message().to_owned())
}

#[tokio::test]
async fn a_node_and_nodes() {
    let lookup = Objects::of(&[]);
    let node = |name: &str, labels: Value, spec: Value, owners: Value| json!({"metadata": {"name": name, "labels": labels, "ownerReferences": owners}, "spec": spec});
    let plain = || node("a", json!({}), json!({}), json!([]));
    let taint = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    let owner = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "u"}]);
    let label = |key: &str| node("a", json!({key: "x"}), json!({}), json!([]));
    let create = Operation::Create;
    let update = Operation::Update;
    let table: Vec<(Operation, Value, Option<&str>)> = vec![
        (create, plain(), None),
        (
            create,
            node("b", json!({}), json!({}), json!([])),
            Some("node \"a\" is not allowed to modify node \"b\""),
        ),
        (create, label("kubernetes.io/hostname"), None),
        (create, label("node.kubernetes.io/instance-type"), None),
        (create, label("x.kubelet.kubernetes.io/y"), None),
        (create, label("example.com/zone"), None),
        (
            create,
            label("node-role.kubernetes.io/control-plane"),
            Some(
                "node \"a\" is not allowed to set the following labels: node-role.kubernetes.io/control-plane",
            ),
        ),
        (create, node("a", json!({}), taint.clone(), json!([])), None),
        (update, plain(), None),
        (update, label("topology.kubernetes.io/zone"), None),
        (
            update,
            label("node-restriction.kubernetes.io/pci"),
            Some("is not allowed to modify labels: node-restriction.kubernetes.io/pci"),
        ),
        (update, label("k8s.io/x"), Some("is not allowed to modify labels: k8s.io/x")),
        (update, label("notkubernetes.io/x"), None),
        (update, node("a", json!({}), taint, json!([])), Some("node \"a\" is not allowed to modify taints")),
        (
            update,
            node("a", json!({}), json!({}), owner),
            Some("node \"a\" is not allowed to modify ownerReferences"),
        ),
    ];
    for (operation, new, want) in table {
        let old = (operation == update).then(plain);
        let write = Write::new(operation, nodes(), "", Some(new.clone()), old).by(node_user());
        let got = refusal(&lookup, write).await;
        let want = want.map(|why| format!("nodes \"{}\" is forbidden: {why}", meta::name(&new)));
        assert_eq!(got, want, "{operation:?} {new}");
        let admin = Write::new(operation, nodes(), "", Some(new), Some(plain()));
        assert_eq!(refusal(&lookup, admin).await, None, "others are not restricted here");
    }
}

/// Grants all nodes a permission on the service account `sa`.
fn grant(verb: &str, group: &str, what: &str) -> [(&'static str, &'static str, Value); 2] {
    let rbac = "rbac.authorization.k8s.io";
    let rule = json!({"verbs": [verb], "apiGroups": [group], "resources": [what], "resourceNames": ["sa"]});
    let role = json!({"metadata": {"name": "more"}, "rules": [rule]});
    let binding = json!({"metadata": {"name": "more"}, "roleRef": {"apiGroup": rbac, "kind": "ClusterRole", "name": "more"},
        "subjects": [{"apiGroup": rbac, "kind": "Group", "name": "system:nodes"}]});
    [(rbac, "clusterroles", role), (rbac, "clusterrolebindings", binding)]
}

fn pod(node: &str) -> Value {
    json!({"metadata": {"name": "p", "namespace": "x", "uid": "pu"}, "spec": {"nodeName": node}})
}

fn mirror() -> Value {
    json!({
        "metadata": {
            "name": "m", "annotations": {"kubernetes.io/config.mirror": "h"},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "nu", "controller": true}],
        },
        "spec": {"nodeName": "a"},
    })
}

#[tokio::test]
async fn a_node_and_pods() {
    let lookup = Objects::of(&[("", "nodes", json!({"metadata": {"name": "a", "uid": "nu"}}))]);
    let pods = || resource("", "Pod", "pods", Scope::Namespaced);
    let with = |path: &str, value: Value| {
        let mut pod = mirror();
        let (parent, field) = path.rsplit_once('/').expect("a pointer");
        pod.pointer_mut(parent).expect("exists")[field] = value;
        pod
    };
    let created = [
        (mirror(), true),
        (pod("a"), false),
        (with("/spec/nodeName", json!("b")), false),
        (with("/metadata/ownerReferences", json!([])), false),
        (with("/metadata/ownerReferences/0/uid", json!("other")), false),
        (with("/metadata/ownerReferences/0/controller", json!(false)), false),
        (with("/spec/serviceAccountName", json!("sa")), false),
        (with("/spec/volumes", json!([{"secret": {"secretName": "s"}}])), false),
        (with("/spec/containers", json!([{"envFrom": [{"configMapRef": {"name": "c"}}]}])), false),
        (with("/spec/volumes", json!([{"projected": {"sources": [{"serviceAccountToken": {}}]}}])), false),
        (with("/spec/volumes", json!([{"projected": {"sources": [{"podCertificate": {}}]}}])), false),
        (with("/spec/volumes", json!([{"csi": {"driver": "d"}}])), false),
        (with("/spec/volumes", json!([{"glusterfs": {"endpoints": "e"}}])), false),
        (with("/spec/volumes", json!([{"hostPath": {"path": "/"}}])), true),
    ];
    for (pod, allowed) in created {
        let write = Write::new(Operation::Create, pods(), "x", Some(pod.clone()), None).by(node_user());
        let got = refusal(&lookup, write).await;
        assert_eq!(got.is_none(), allowed, "{pod}: {got:?}");
    }
    for (node, allowed) in [("a", true), ("b", false)] {
        let delete = Write::new(Operation::Delete, pods(), "x", None, Some(pod(node))).by(node_user());
        assert_eq!(refusal(&lookup, delete).await.is_none(), allowed);
        let status =
            Write::new(Operation::Update, pods(), "x", Some(pod(node)), Some(pod(node))).by(node_user());
        assert_eq!(refusal(&lookup, status.to("status", "p")).await.is_none(), allowed);
        let main =
            Write::new(Operation::Update, pods(), "x", Some(pod(node)), Some(pod(node))).by(node_user());
        assert!(refusal(&lookup, main).await.is_some());
    }
    let mut labelled = pod("a");
    meta::set_label(&mut labelled, "k", "v");
    let status = Write::new(Operation::Update, pods(), "x", Some(labelled), Some(pod("a"))).by(node_user());
    assert!(refusal(&lookup, status.to("status", "p")).await.is_some(), "labels through status");
    let mut claiming = pod("a");
    claiming["status"] = json!({"extendedResourceClaimStatus": {"resourceClaimName": "other"}});
    let status = Write::new(Operation::Update, pods(), "x", Some(claiming), Some(pod("a"))).by(node_user());
    assert!(refusal(&lookup, status.to("status", "p")).await.is_some(), "a claim through status");
}

#[tokio::test]
async fn a_node_and_tokens_leases_evictions() {
    let other = json!({"metadata": {"name": "q", "namespace": "x", "uid": "qu"}, "spec": {"nodeName": "b"}});
    let mut own = pod("a");
    own["spec"]["volumes"] =
        json!([{"projected": {"sources": [{"serviceAccountToken": {"audience": "vault"}}]}}]);
    let granted = grant("request-serviceaccounts-token-audience", "", "registry");
    let lookup = Objects::of(&[&[("", "pods", own), ("", "pods", other)], &granted[..]].concat());
    let token = |name: &str, uid: &str, audiences: &[&str]| json!({"spec": {"audiences": audiences, "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}}});
    for (request, allowed) in [
        (token("p", "pu", &["vault"]), true),
        (token("p", "pu", &["registry"]), true),
        (token("p", "pu", &["other"]), false),
        (token("p", "pu", &["vault", "registry"]), false),
        (token("p", "pu", &[]), false),
        (token("p", "xx", &["vault"]), false),
        (token("p", "", &["vault"]), false),
        (token("q", "qu", &["vault"]), false),
        (json!({"spec": {}}), false),
    ] {
        let accounts = resource("", "ServiceAccount", "serviceaccounts", Scope::Namespaced);
        let write = Write::new(Operation::Create, accounts, "x", Some(request.clone()), None).by(node_user());
        assert_eq!(refusal(&lookup, write.to("token", "sa")).await.is_none(), allowed, "{request}");
    }
    for (namespace, name, allowed) in
        [(NODE_LEASE_NAMESPACE, "a", true), (NODE_LEASE_NAMESPACE, "b", false), ("default", "a", false)]
    {
        let leases = resource("coordination.k8s.io", "Lease", "leases", Scope::Namespaced);
        let lease = json!({"metadata": {"name": name}});
        let write = Write::new(Operation::Create, leases, namespace, Some(lease), None).by(node_user());
        assert_eq!(refusal(&lookup, write).await.is_none(), allowed, "{namespace}/{name}");
    }
    for (name, allowed) in [("p", true), ("q", false)] {
        let pods = resource("", "Pod", "pods", Scope::Namespaced);
        let write = Write::new(Operation::Create, pods, "x", Some(json!({})), None).by(node_user());
        assert_eq!(refusal(&lookup, write.to("eviction", name)).await.is_none(), allowed, "{name}");
    }
}

#[tokio::test]
async fn a_node_and_slices_of_devices() {
    let lookup = Objects::of(&[]);
    let slice = |node: &str| Some(json!({"metadata": {"name": "s"}, "spec": {"nodeName": node}}));
    let kind = || resource("resource.k8s.io", "ResourceSlice", "resourceslices", Scope::Cluster);
    let table = [
        (Operation::Create, slice("a"), None, None),
        (Operation::Create, slice("b"), None, Some("can only create ResourceSlice with the same NodeName")),
        (Operation::Update, slice("a"), slice("a"), None),
        (Operation::Delete, None, slice("a"), None),
        (Operation::Delete, None, slice("b"), Some("can only delete ResourceSlice with the same NodeName")),
    ];
    for (operation, object, old, want) in table {
        let shown = format!("{operation:?} {object:?} {old:?}");
        let refused = refusal(&lookup, Write::new(operation, kind(), "", object, old).by(node_user())).await;
        match want {
            None => assert_eq!(refused, None, "{shown}"),
            Some(want) => assert!(refused.is_some_and(|refused| refused.contains(want)), "{shown}"),
        }
    }
}

#[tokio::test]
async fn a_node_and_certificates_of_pods() {
    let source = json!({"podCertificate": {"signerName": "example.com/mine", "keyType": "ED25519"}});
    let pod = |name: &str, node: &str, volumes: Value| {
        let spec = json!({"nodeName": node, "serviceAccountName": "sa", "volumes": volumes});
        ("", "pods", json!({"metadata": {"name": name, "namespace": "x", "uid": "p"}, "spec": spec}))
    };
    let volumes = json!([{"name": "v", "projected": {"sources": [source]}}]);
    let objects = [
        pod("web", "a", volumes.clone()),
        pod("plain", "a", json!([])),
        pod("far", "b", volumes),
        ("", "nodes", json!({"metadata": {"name": "a", "uid": "n"}})),
        ("", "serviceaccounts", json!({"metadata": {"name": "sa", "namespace": "x", "uid": "s"}})),
    ];
    let verb = "request-serviceaccounts-podcertificate-signer";
    let granted = grant(verb, "certificates.k8s.io", "example.com:granted");
    let lookup = Objects::of(&[&objects[..], &granted[..]].concat());
    let table = [
        (json!({}), None),
        (json!({"signerName": "example.com/granted"}), None),
        (json!({"nodeName": "b"}), Some("which is not the requesting node \"a\"")),
        (json!({"podName": "far"}), Some("pod \"x/far\" is not running on node \"a\"")),
        (json!({"podName": "plain"}), Some("does not mount a podCertificate projected volume")),
        (
            json!({"signerName": "example.com/other"}),
            Some("does not mount a podCertificate projected volume"),
        ),
        (json!({"serviceAccountName": "other"}), Some("that differs from running pod (\"sa\")")),
        (json!({"podUID": "old"}), Some("the uid of pods \"web\" is \"p\" and not \"old\"")),
        (json!({"serviceAccountUID": "old"}), Some("the uid of serviceaccounts \"sa\"")),
    ];
    for (changes, expected) in table {
        let spec = json!({
            "signerName": "example.com/mine", "podName": "web", "podUID": "p", "serviceAccountName": "sa",
            "serviceAccountUID": "s", "nodeName": "a", "nodeUID": "n",
        });
        let spec = api_machinery::patch::merge::apply(&spec, &changes);
        let requested = json!({"metadata": {"name": "r", "namespace": "x"}, "spec": spec});
        let kind = resource(
            "certificates.k8s.io",
            "PodCertificateRequest",
            "podcertificaterequests",
            Scope::Namespaced,
        );
        let write = Write::new(Operation::Create, kind, "x", Some(requested), None).by(node_user());
        let refused = refusal(&lookup, write).await;
        match expected {
            None => assert_eq!(refused, None, "{changes}"),
            Some(why) => {
                assert!(refused.as_ref().is_some_and(|text| text.contains(why)), "{changes}: {refused:?}")
            }
        }
    }
}

#[tokio::test]
async fn a_node_requests_certificates_in_its_own_name_only() {
    for (name, allowed) in [("system:node:a", true), ("system:node:b", false)] {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let request = params
            .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("a CSR");
        let request = STANDARD.encode(request.pem().expect("PEM"));
        let spec = json!({"signerName": "kubernetes.io/kubelet-serving", "request": request});
        let kind = resource(
            "certificates.k8s.io",
            "CertificateSigningRequest",
            "certificatesigningrequests",
            Scope::Cluster,
        );
        let object = json!({"metadata": {"name": "r"}, "spec": spec});
        let write = Write::new(Operation::Create, kind, "", Some(object), None).by(node_user());
        assert_eq!(refusal(&Objects::of(&[]), write).await.is_none(), allowed, "{name}");
    }
}
