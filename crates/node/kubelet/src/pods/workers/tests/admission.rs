//! Admission of bound pods, before and after a kubelet restart.

use super::*;

impl Node {
    /// Binds a pod that requests this much CPU.
    fn bind(&self, name: &str, cpu: &str, more: Value, status: Value) -> String {
        let container = json!({"name": "main", "image": "image:1", "resources": {"requests": {"cpu": cpu}}});
        let mut spec = json!({"nodeName": "node-1", "containers": [container]});
        add(&mut spec, more);
        let path = format!("namespaces/default/pods/{name}");
        self.api
            .put(&path, json!({"metadata": {"generation": 1, "uid": name}, "spec": spec, "status": status}));
        path
    }

    async fn failure(&self, path: &str) -> Value {
        self.status(path, "failed", |status| status["phase"] == "Failed").await
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_does_not_fit_fails_and_holds_nothing() {
    let node = Node::new();
    let [first, second, third] = [("c", "1500m"), ("b", "600m"), ("a", "500m")]
        .map(|(name, cpu)| node.bind(name, cpu, json!({}), json!({})));
    let status = node.failure(&second).await;
    let message = "Node didn't have enough resource: cpu, requested: 600, used: 1500, capacity: 2000";
    assert_eq!(status["message"], format!("Pod was rejected: {message}"));
    assert_eq!((&status["reason"], &status["observedGeneration"]), (&json!("OutOfcpu"), &json!(1)));
    node.status(&first, "ready", is_ready).await;
    node.status(&third, "ready", is_ready).await;
    node.api.delete_pod(&first, 1);
    node.gone(&first).await;
    node.status(&node.bind("d", "1500m", json!({}), json!({})), "ready", is_ready).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((node.runtime.calls("sandbox").len(), node.events("OutOfcpu")), (3, vec![message.to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn pods_that_an_earlier_kubelet_admitted_are_not_rejected() {
    let node = Node::idle();
    let new = node.bind("a", "1", json!({}), json!({}));
    let elsewhere = || json!({"nodeSelector": {"label": "removed"}});
    let started = node.bind("b", "3", elsewhere(), json!({"startTime": "2026-01-01T00:00:00Z"}));
    // The earlier kubelet stopped between creating the sandbox and writing the status.
    let unreported = node.bind("c", "3", elsewhere(), json!({}));
    let labels = [(crate::shared::runtime::POD_UID.to_owned(), "c".to_owned())].into();
    let config = Some(cri::messages::PodSandboxConfig { labels, ..Default::default() });
    let request = cri::messages::RunPodSandboxRequest { config, ..Default::default() };
    crate::shared::runtime::Runtime::run_sandbox(node.runtime.as_ref(), request).await.expect("a sandbox");
    node.start(&Config::new("node-1", node._data.path()));
    node.status(&started, "ready", is_ready).await;
    node.status(&unreported, "ready", is_ready).await;
    assert_eq!(node.failure(&new).await["reason"], "OutOfcpu");
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_node_to_register() {
    let node = Node::idle();
    let registered = node.api.get("nodes/node-1").expect("a node");
    node.api.put("nodes/node-1", json!({}));
    node.start(&Config::new("node-1", node._data.path()));
    let path = node.bind("a", "1", json!({}), json!({}));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(node.runtime.calls("sandbox").is_empty());
    node.api.put("nodes/node-1", registered);
    node.status(&path, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_preempts() {
    let node = Node::new();
    let victim = node.bind("a", "1500m", json!({}), json!({}));
    node.status(&victim, "ready", is_ready).await;
    let critical = node.bind("b", "1", json!({"priority": 2_000_000_000}), json!({}));
    assert_eq!(node.failure(&victim).await["reason"], "Preempting");
    node.status(&critical, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_added_to_a_quiet_node_gets_its_mirror_and_its_resources() {
    let node = Node::idle();
    let directory = node._data.path().join("manifests");
    std::fs::create_dir(&directory).expect("a directory");
    node.start(&Config {
        static_pod_path: Some(directory.clone()),
        ..Config::new("node-1", node._data.path())
    });
    let victim = node.bind("a", "1500m", json!({}), json!({}));
    node.status(&victim, "ready", is_ready).await;
    for (name, cpu) in [("small", 0), ("large", 1)] {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let container = json!({"name": "c", "image": "image:1", "resources": {"requests": {"cpu": cpu}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}});
        std::fs::write(directory.join(name), pod.to_string()).expect("a manifest");
        node.status(&format!("namespaces/default/pods/{name}-node-1"), "ready", is_ready).await;
    }
    assert_eq!(node.failure(&victim).await["reason"], "Preempting");
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_starts_only_once_its_victims_have_stopped() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(20), ..Script::default() });
    node.status(&node.bind("a", "1500m", json!({}), json!({})), "ready", is_ready).await;
    let critical = node.bind("b", "1", json!({"priority": 2_000_000_000}), json!({}));
    node.status(&critical, "ready", is_ready).await;
    let started = seconds(&node.runtime.calls("sandbox"))[1];
    assert!((20..=22).contains(&started), "{started}");
}
