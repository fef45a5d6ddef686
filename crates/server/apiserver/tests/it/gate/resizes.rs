//! Admission of resizes, by what the pod's node declares and has.

use pod_rules::declared_features::{INIT_CONTAINER_RESIZE, OF_KUBELET, POD_LEVEL_RESIZE};
use serde_json::{Value, json};

use super::{Cluster, admin};

/// Creates a node with this status, and a pod of the same name on it.
async fn add_node_and_pod(cluster: &Cluster, name: &str, status: Value) {
    let node = json!({"metadata": {"name": name}, "status": status});
    cluster.must(&admin(), "POST", "/api/v1/nodes", Some(&node)).await;

    let container =
        |name: &str| json!([{"name": name, "image": "i", "resources": {"requests": {"cpu": "1"}}}]);
    let spec = json!({"resources": {"requests": {"cpu": "3"}}, "initContainers": container("i"), "containers": container("c")});
    cluster.pod(name, name, spec).await;
}

async fn resize(cluster: &Cluster, name: &str, holder: &str, cpu: &str) -> (u16, Value) {
    let path = format!("/api/v1/namespaces/default/pods/{name}/resize");
    let mut pod = cluster.must(&admin(), "GET", &path, None).await;
    pod.pointer_mut(holder).expect(holder)["resources"]["requests"]["cpu"] = cpu.into();
    cluster.send(&admin(), "PUT", &path, Some(&pod)).await
}

#[tokio::test]
async fn a_resize_needs_the_features_of_its_node() {
    let cluster = Cluster::new().await;
    cluster.account("default").await;
    for (name, status, supported) in [
        ("current", json!({"declaredFeatures": OF_KUBELET}), &OF_KUBELET[..]),
        ("stock", json!({"nodeInfo": {"kubeletVersion": "v1.34.0"}}), &[]),
    ] {
        add_node_and_pod(&cluster, name, status).await;
        assert_eq!(resize(&cluster, name, "/spec/containers/0", "2").await.0, 200, "{name}");

        for (holder, feature) in
            [("/spec", POD_LEVEL_RESIZE), ("/spec/initContainers/0", INIT_CONTAINER_RESIZE)]
        {
            let (code, body) = resize(&cluster, name, holder, "2").await;
            if supported.contains(&feature) {
                assert_eq!(code, 200, "{name}: {body}");
            } else {
                assert!(code == 403 && body["message"].to_string().contains(feature), "{name}: {body}");
            }
        }
    }
}

#[tokio::test]
async fn a_resize_beyond_the_nodes_allocatable_is_refused() {
    let cluster = Cluster::new().await;
    cluster.account("default").await;
    add_node_and_pod(&cluster, "a", json!({"declaredFeatures": OF_KUBELET, "allocatable": {"cpu": "4"}}))
        .await;
    assert_eq!(resize(&cluster, "a", "/spec", "4").await.0, 200);

    let (code, status) = resize(&cluster, "a", "/spec", "4001m").await;
    assert_eq!(code, 403);
    assert_eq!(status["details"]["causes"][0]["reason"], "NodeCapacity");
    assert!(status["message"].to_string().contains("cpu, requested: 4001, allocatable: 4000"), "{status}");
}
