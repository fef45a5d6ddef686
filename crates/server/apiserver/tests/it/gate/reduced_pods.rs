//! The network of a node sees only what NetworkPolicy needs of pods, in every form of a read.

use apiserver::types::UserInfo;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::{Cluster, admin};

const PODS: &str = "/api/v1/namespaces/default/pods";
const SECRET: &str = "hunter2";
const FORMS: [&str; 6] = [
    "application/json",
    "application/vnd.kubernetes.protobuf",
    "application/json;as=Table;g=meta.k8s.io;v=v1",
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
    "application/yaml",
];

/// Returns the revision before the pod. It is large, so that lists are sent in chunks and its encodings are shared.
async fn create_pod(cluster: &Cluster) -> String {
    cluster.account("default").await;
    let before = cluster.must(&admin(), "GET", PODS, None).await;

    let ports = json!([{"name": "web", "containerPort": 80, "protocol": "TCP"}]);
    let container = |name| json!({"name": name, "image": SECRET, "args": [SECRET], "env": [{"name": "A", "value": SECRET}], "ports": ports});
    let mut sidecar = container("side");
    sidecar["restartPolicy"] = json!("Always");
    let pod = json!({
        "metadata": {"name": "shop-pod", "labels": {"app": "shop"}, "annotations": {"a": SECRET.repeat(20_000)}},
        "spec": {"nodeName": "b", "containers": [container("main")], "initContainers": [sidecar]},
    });
    let mut pod = cluster.must(&admin(), "POST", PODS, Some(&pod)).await;

    let state = json!({"terminated": {"exitCode": 1, "message": SECRET}});
    pod["status"] = json!({
        "phase": "Running", "podIP": "10.42.0.7", "message": SECRET,
        "conditions": [{"type": "PodReadyToStartContainers", "status": "True", "message": SECRET}],
        "containerStatuses": [{"name": "main", "containerID": "containerd://1", "image": SECRET, "lastState": state}],
    });
    cluster.must(&admin(), "PUT", &format!("{PODS}/shop-pod/status"), Some(&pod)).await;
    before["metadata"]["resourceVersion"].as_str().expect("a revision").to_owned()
}

async fn read(cluster: &Cluster, user: &UserInfo, path: &str, form: &str) -> String {
    let request = http::Request::get(path).header("accept", form).body(kube::client::Body::empty());
    let response = cluster.server.call(user.clone(), request.expect("a request")).await;
    String::from_utf8_lossy(&response.into_body().collect().await.expect("a body").to_bytes()).into_owned()
}

#[tokio::test]
async fn no_form_of_a_read_shows_a_node_the_secrets_of_a_pod() {
    let cluster = Cluster::new().await;
    let before = create_pod(&cluster).await;
    let network = UserInfo::new("skiff:node-network:a", &["skiff:node-network", "system:authenticated"]);
    let proxy = UserInfo::new("system:kube-proxy", &["system:authenticated"]);
    for user in [&network, &proxy] {
        cluster.grant_rule(&user.name, "get core pods,pods/status").await;
    }

    let watch = "/api/v1/pods?includeObject=Object&watch=true&timeoutSeconds=1";
    let mut reads = Vec::new();
    for form in FORMS {
        for path in ["shop-pod", "shop-pod/status"] {
            reads.push((format!("{PODS}/{path}?includeObject=Object"), form.to_owned()));
        }
        reads
            .push(("/api/v1/pods?includeObject=Object".to_owned(), form.replace("Metadata", "MetadataList")));
        if form != "application/yaml" {
            reads.extend(
                [watch.to_owned(), format!("{watch}&resourceVersion={before}")]
                    .map(|path| (path, form.to_owned())),
            );
        }
    }

    let check = async |(path, form): &(String, String)| {
        // An administrator comes first and last, since responses share their encodings.
        for (user, sees_all) in [(&admin(), true), (&network, false), (&proxy, false), (&admin(), true)] {
            let body = read(&cluster, user, path, form).await;
            assert!(body.contains("shop-pod"), "{} {path} {form}: {body}", user.name);
            assert_eq!(body.contains(SECRET), sees_all, "{} {path} {form}", user.name);
        }
    };
    futures::future::join_all(reads.iter().map(check)).await;
}

#[tokio::test]
async fn a_reduced_pod_has_what_policies_need() {
    let cluster = Cluster::new().await;
    create_pod(&cluster).await;
    let whole = cluster.must(&admin(), "GET", &format!("{PODS}/shop-pod"), None).await;
    let proxy = UserInfo::new("system:kube-proxy", &["system:authenticated"]);
    let list = cluster.must(&proxy, "GET", "/api/v1/pods", None).await;

    for pointer in [
        "/metadata/uid",
        "/metadata/resourceVersion",
        "/metadata/labels",
        "/metadata/creationTimestamp",
        "/spec/nodeName",
        "/spec/containers/0/ports",
        "/spec/initContainers/0/ports",
        "/spec/initContainers/0/restartPolicy",
        "/status/phase",
        "/status/podIPs",
        "/status/conditions/0/status",
        "/status/containerStatuses/0/containerID",
    ] {
        let expected: &Value = whole.pointer(pointer).expect(pointer);
        assert_eq!(list["items"][0].pointer(pointer), Some(expected), "{pointer}");
    }
}
