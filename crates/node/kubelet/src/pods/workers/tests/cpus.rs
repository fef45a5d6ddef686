//! The static CPU manager policy, on a machine with the CPUs 0-7 of which 0 is reserved.

use super::*;
use crate::resources::cpu_manager::tests::static_config;

fn guaranteed(cpu: &str, memory: &str) -> Value {
    let amounts = json!({"cpu": cpu, "memory": memory});
    json!({"resources": {"requests": amounts, "limits": amounts}})
}

impl Node {
    fn with_static_policy() -> Self {
        let node = Self::idle();
        let allocatable = json!({"cpu": "100", "memory": "1Gi", "pods": "110"});
        node.api.put("nodes/node-1", json!({"status": {"allocatable": allocatable}}));
        node.start(&static_config(node._data.path()));
        node
    }

    /// Runs a pod, and returns the CPUs and the quota that its container was created with.
    async fn run_pod(&self, name: &str, container: Value) -> (String, i64) {
        self.status(&self.named_pod(name, name, container, json!({})), "ready", is_ready).await;
        let linux = self.runtime.last_created().config.and_then(|config| config.linux);
        let resources = linux.and_then(|linux| linux.resources).expect("resources");
        (resources.cpuset_cpus, resources.cpu_quota)
    }

    async fn cpus_of_first_container(&self) -> String {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let last = self.runtime.calls("pin c2 ").pop().expect("an update");
        last.rsplit(' ').next().expect("a list").to_owned()
    }
}

#[tokio::test(start_paused = true)]
async fn the_shared_pool_shrinks_and_grows_under_running_containers() {
    let node = Node::with_static_policy();
    assert_eq!(node.run_pod("shared", guaranteed("500m", "1Mi")).await, ("0-7".to_owned(), 50_000));
    assert_eq!(node.run_pod("pinned", guaranteed("2", "1Mi")).await, ("1,5".to_owned(), -1));
    assert_eq!(node.cpus_of_first_container().await, "0,2-4,6-7");

    let refused = node.named_pod("refused", "refused", guaranteed("6", "1Mi"), json!({}));
    let status = node.status(&refused, "failed", |status| status["phase"] == "Failed").await;
    assert_eq!(status["reason"], "UnexpectedAdmissionError");

    node.api.delete_pod("namespaces/default/pods/pinned", 1);
    node.gone("namespaces/default/pods/pinned").await;
    assert_eq!(node.cpus_of_first_container().await, "0-7");
    let updates = node.runtime.calls("pin").len();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.runtime.calls("pin").len(), updates, "nothing has changed");
}

#[tokio::test(start_paused = true)]
async fn the_cpus_of_a_force_deleted_pod_are_free_for_its_successor() {
    let node = Node::with_static_policy();
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    node.run_pod("old", guaranteed("7", "1Mi")).await;
    node.api.delete_pod("namespaces/default/pods/old", 0);
    assert_eq!(node.run_pod("new", guaranteed("7", "1Mi")).await.0, "1-7");
}

#[tokio::test(start_paused = true)]
async fn a_guaranteed_pod_resizes_its_memory_but_not_its_cpus() {
    let node = Node::with_static_policy();
    node.run_pod("p", guaranteed("1", "1Mi")).await;
    let path = "namespaces/default/pods/p";
    let resize = |generation: i64, resources: Value| {
        let mut pod = node.api.get(path).expect("it is there");
        add(&mut pod["spec"]["containers"][0], resources);
        pod["metadata"]["generation"] = json!(generation);
        node.api.put(path, pod);
    };
    resize(2, guaranteed("1", "2Mi"));
    let memory = "/containerStatuses/0/resources/limits/memory";
    node.status(path, "resized", |status| status.pointer(memory) == Some(&json!("2Mi"))).await;
    assert!(node.runtime.calls("update")[0].ends_with("quota=-1 memory=2097152"));

    resize(3, guaranteed("2", "2Mi"));
    let message = r#"Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static""#;
    let is_infeasible =
        |condition: &Value| condition["reason"] == "Infeasible" && condition["message"] == message;
    node.status(path, "refused", |status| {
        status["conditions"].as_array().is_some_and(|all| all.iter().any(is_infeasible))
    })
    .await;
}
