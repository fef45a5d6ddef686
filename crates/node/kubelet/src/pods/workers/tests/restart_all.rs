//! The restart rule `RestartAllContainers`.

use super::*;

/// Each container restarts all others on any exit code but 0 and 1, which includes that of being killed.
fn container(name: &str, policy: &str) -> Value {
    let rule =
        json!({"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0, 1]}});
    json!({"name": name, "image": "image:1", "imagePullPolicy": "IfNotPresent", "restartPolicy": policy, "restartPolicyRules": [rule]})
}

fn status_of<'a>(status: &'a Value, name: &str) -> &'a Value {
    let lists = ["initContainerStatuses", "containerStatuses"].into_iter();
    let mut all = lists.filter_map(|list| status[list].as_array()).flatten();
    all.find(|container| container["name"] == name).unwrap_or(&Value::Null)
}

fn is_restarting(status: &Value) -> bool {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions
        .any(|condition| condition["type"] == "AllContainersRestarting" && condition["status"] == "True")
}

impl Node {
    /// Runs a pod with the containers `init`, `sidecar`, `main` and `other`, which ignore their stop signal.
    async fn run_pod_with_rules(&self) -> String {
        self.runtime.set_script(Script { stop: Duration::from_secs(100), ..Script::default() });
        let mut other = container("other", "Never");
        other["lifecycle"] = json!({"preStop": {"exec": {"command": ["drain"]}}});
        let spec = json!({
            "restartPolicy": "Never",
            "initContainers": [container("init", "Never"), container("sidecar", "Always")],
            "containers": [container("main", "Never"), other],
        });
        let path = self.pod(json!({}), spec);
        self.complete_round(&path, 0).await;
        path
    }

    async fn wait_for_start(&self, path: &str, name: &str, restart_count: u32) -> Value {
        let has_started =
            |container: &Value| container["started"] == true && container["restartCount"] == restart_count;
        self.status(path, name, |status| has_started(status_of(status, name))).await
    }

    async fn complete_round(&self, path: &str, round: u32) -> Value {
        let status = self.wait_for_start(path, "init", round).await;
        for name in ["sidecar", "main", "other"] {
            assert!(status_of(&status, name)["state"]["waiting"].is_object(), "{status:#}");
        }
        self.runtime.exit("init", 0);
        self.wait_for_start(path, "other", round).await
    }

    pub(super) async fn restart_kubelet(&mut self) {
        self.context.shutdown.cancel();
        tokio::time::sleep(Duration::from_millis(10)).await;
        self.context = self.api.context(self.context.clock.clone());
        self.workers = WorkerRegistry::default();
        self.start(&Config::new("node-1", self._data.path()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_restarts_all_containers_in_their_sandbox() {
    let node = Node::new();
    let path = node.run_pod_with_rules().await;
    for (round, name) in [(1, "main"), (2, "sidecar"), (3, "main")] {
        node.runtime.exit(name, 42);
        let status = node.status(&path, "restarting", is_restarting).await;
        assert_eq!(status_of(&status, name)["state"]["terminated"]["exitCode"], 42);

        let status = node.complete_round(&path, round).await;
        assert_eq!(
            status_of(&status, "other")["lastState"]["terminated"]["reason"],
            "RestartingAllContainers"
        );
        assert!(!is_restarting(&status));
    }
    assert!(node.seconds() < 15, "neither a grace period nor a backoff applies");
    assert!(node.runtime.calls("exec drain").is_empty());

    // The sidecar is killed at the pod's end, which must not restart it.
    node.runtime.exit("main", 0);
    node.runtime.exit("other", 0);
    node.status(&path, "succeeded", |status| status["phase"] == "Succeeded").await;
    assert_eq!((node.runtime.calls("sandbox").len(), node.runtime.calls("start").len()), (1, 16));
}

#[tokio::test(start_paused = true)]
async fn a_new_kubelet_continues_a_restart_of_all_containers() {
    let mut node = Node::new();
    let path = node.run_pod_with_rules().await;
    node.runtime.exit("other", 0);
    node.runtime.exit("main", 42);
    node.status(&path, "restarting", is_restarting).await;
    node.restart_kubelet().await;
    node.wait_for_start(&path, "init", 1).await;
    node.restart_kubelet().await;
    node.complete_round(&path, 1).await;
    node.restart_kubelet().await;

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.runtime.calls("start").len(), 8);
}

#[tokio::test(start_paused = true)]
async fn an_init_container_restarts_the_pod_or_fails_it() {
    let node = Node::new();
    let path = node.run_pod_with_rules().await;
    node.runtime.exit("main", 42);
    node.wait_for_start(&path, "init", 1).await;
    node.runtime.exit("init", 42);
    node.wait_for_start(&path, "init", 2).await;
    node.runtime.exit("init", 1);
    node.status(&path, "failed", |status| status["phase"] == "Failed").await;
    assert_eq!(node.runtime.calls("start").len(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_all_containers_abandons_a_post_start_hook() {
    let node = Node::new();
    let mut other = container("other", "Never");
    other["lifecycle"] = json!({"postStart": {"exec": {"command": ["hang"]}}});
    let containers = [container("main", "Never"), other, container("last", "Never")];
    let path = node.pod(json!({}), json!({"containers": containers}));
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.runtime.exit("main", 42);
    node.wait_for_start(&path, "main", 1).await;

    node.runtime.exit("main", 42);
    node.api.delete_pod(&path, 5);
    node.gone(&path).await;
}

#[tokio::test(start_paused = true)]
async fn containers_after_one_that_exits_at_once_take_part_in_its_round() {
    let node = Node::new();
    node.runtime.set_start_delay(Duration::from_millis(500));
    let containers = ["main", "second", "third"].map(|name| container(name, "Always"));
    let path = node.pod(json!({}), json!({"containers": containers}));

    for round in 0..2 {
        node.wait_for_start(&path, "main", round).await;
        node.runtime.exit("main", 42);
    }
    node.wait_for_start(&path, "third", 2).await;
    assert_eq!(node.runtime.calls("start").len(), 9);
}
