//! Which exits the records of the last day call failures.

use super::*;
use crate::node::last_day::Selector;

fn start_recording(node: &Node) {
    let mut config = Config::new("node-1", node._data.path());
    config.logs.last_day_max_size = 1 << 20;
    node.start(&config);
}

/// The container, the reason, and whether it has failed.
async fn exits(node: &Node) -> Vec<(String, String, bool)> {
    let records = node.last_day.lock().clone().expect("a kubelet");
    let selector = Selector { namespace: "default".into(), kind: "Pod".into(), name: "p".into() };
    let report = records.read(selector).await.expect("records");
    report.exits.into_iter().map(|exit| (exit.container, exit.reason, exit.failed)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_failed_probe_is_a_failure_even_with_code_0() {
    let node = Node::idle();
    start_recording(&node);
    let path = node.pod(json!({"livenessProbe": {"exec": {"command": ["check"]}}}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.runtime.set_exec_code(1);
    node.status(&path, "restarted", |status| restarts(status) == 1).await;
    assert_eq!(exits(&node).await, [("main".into(), "Killing".into(), true)]);
}

#[tokio::test(start_paused = true)]
async fn a_new_image_is_no_failure_even_with_code_137() {
    let node = Node::idle();
    start_recording(&node);
    node.runtime.set_script(Script { stop: Duration::from_secs(100), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;

    node.runtime.add_image("image:2");
    node.update(&path, |pod| pod["spec"]["containers"][0]["image"] = json!("image:2"));
    node.status(&path, "restarted", |status| restarts(status) == 1).await;
    assert_eq!(exits(&node).await, [("main".into(), "Killing".into(), false)]);
}

#[tokio::test(start_paused = true)]
async fn a_missed_deadline_is_a_failure() {
    let node = Node::idle();
    start_recording(&node);
    let path = node.pod(json!({}), json!({"activeDeadlineSeconds": 20}));
    node.status(&path, "failed", |status| status["phase"] == "Failed").await;
    assert_eq!(exits(&node).await, [("main".into(), "DeadlineExceeded".into(), true)]);
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_an_earlier_kubelet_has_stopped_has_not_failed() {
    let mut node = Node::idle();
    start_recording(&node);
    node.runtime.set_script(Script { stop: Duration::from_secs(100), ..Script::default() });
    let sidecar = json!({"name": "proxy", "image": "image:1", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always"});
    let path = node.pod(json!({}), json!({"restartPolicy": "Never", "initContainers": [sidecar]}));
    node.status(&path, "ready", is_ready).await;
    node.runtime.exit("main", 0);
    node.status(&path, "succeeded", |status| status["phase"] == "Succeeded").await;

    node.context.shutdown.cancel();
    tokio::time::sleep(Duration::from_secs(60)).await;
    node.workers = WorkerRegistry::default();
    node.context = node.api.context(node.context.clock.clone());
    start_recording(&node);
    tokio::time::sleep(Duration::from_secs(60)).await;
    node.api.delete_pod(&path, 1);
    node.gone(&path).await;

    let failed = Vec::from_iter(exits(&node).await.into_iter().map(|(.., failed)| failed));
    assert_eq!(failed, [false, false]);
}
