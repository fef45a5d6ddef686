//! What differs between container runtimes, and what a pod costs the runtime.

use super::*;

#[tokio::test(start_paused = true)]
async fn docker_is_not_called_to_mount_an_image() {
    let mut node = Node::idle();
    node.facts.runtime_name = "docker".to_owned();
    node.start(&Config::new("node-1", node._data.path()));
    let volumes = json!([{"name": "model", "image": {"reference": "image:1"}}]);
    let path = node
        .pod(json!({"volumeMounts": [{"name": "model", "mountPath": "/m"}]}), json!({"volumes": volumes}));
    node.status(&path, "refused", |status| {
        status.to_string().contains("Docker does not support image volumes")
    })
    .await;
    assert!(node.runtime.calls("create").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_first_readiness_probe_that_fails_is_repeated_soon_and_only_a_few_times() {
    let node = Node::new();
    node.runtime.set_exec_code(1);
    node.pod(json!({"readinessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 30}}), json!({}));
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert_eq!(seconds(&node.runtime.calls("exec check")), [0, 0, 1, 3, 33, 63]);
}

#[tokio::test(start_paused = true)]
async fn a_ready_pod_costs_one_probe_a_period_and_one_relist_a_minute() {
    let node = Node::new();
    let path =
        node.pod(json!({"readinessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 10}}), json!({}));
    node.status(&path, "ready", is_ready).await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let counts = || [node.runtime.calls("").len(), node.runtime.relists(), node.api.history(&path).len()];
    let before = counts();
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(counts(), [before[0] + 60, before[1] + 10, before[2]]);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_polling_finds_during_its_post_start_hook_is_neither_ready_nor_probed() {
    let node = Node::idle();
    node.runtime.end_streams();
    node.start(&Config::new("node-1", node._data.path()));
    let hook = json!({"postStart": {"sleep": {"seconds": 20}}});
    let path =
        node.pod(json!({"lifecycle": hook, "livenessProbe": {"exec": {"command": ["check"]}}}), json!({}));
    node.status(&path, "ready", is_ready).await;
    assert_eq!(node.seconds(), 20);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(seconds(&node.runtime.calls("exec check")), [20]);
}
