//! An upgrade restarts no container: this kubelet takes over the sandboxes and containers that an earlier one created. See
//! the README of the fixtures.

use cri::messages::*;

use super::*;

const RUNNING_NODE: &str =
    include_str!("../../../../../../testing/e2e/fixtures/node-state/running-pods.json");
const RUNNING_NODE_OF_0_4: &str =
    include_str!("../../../../../../testing/e2e/fixtures/node-state/running-pods-f59f7a7e.json");

fn string_map(value: &Value) -> StringMap {
    serde_json::from_value(value.clone()).expect("a map of strings")
}

fn items(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

/// Recreates a recorded sandbox with its containers. Returns their recorded and their new IDs.
async fn restore_sandbox(runtime: &FakeRuntime, sandbox: &Value) -> Vec<(String, String)> {
    let config = PodSandboxConfig {
        labels: string_map(&sandbox["labels"]),
        annotations: string_map(&sandbox["annotations"]),
        ..PodSandboxConfig::default()
    };
    let request = RunPodSandboxRequest { config: Some(config), ..Default::default() };
    let pod_sandbox_id = runtime.run_sandbox(request).await.expect("a sandbox");
    let mut ids = Vec::new();
    for container in items(&sandbox["containers"]) {
        let config = ContainerConfig {
            labels: string_map(&container["labels"]),
            annotations: string_map(&container["annotations"]),
            ..ContainerConfig::default()
        };
        let request = CreateContainerRequest {
            pod_sandbox_id: pod_sandbox_id.clone(),
            config: Some(config),
            sandbox_config: None,
        };
        let id = runtime.create_container(request).await.expect("a container");
        runtime.start_container(&id).await.expect("started");
        if container["exited"] == true {
            runtime.stop_container(&id, 1).await.expect("stopped");
        }
        ids.push((container["id"].as_str().expect("an ID").to_owned(), id));
    }
    ids
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_kubelet_touches_no_sandbox_and_no_container() {
    assert_is_taken_over(RUNNING_NODE).await;
}

#[tokio::test(start_paused = true)]
async fn containers_of_a_pod_with_pod_level_resources_keep_running() {
    assert_is_taken_over(RUNNING_NODE_OF_0_4).await;

    // A later resize needs the pod's limits as they were when the container was created.
    assert!(
        RUNNING_NODE_OF_0_4.contains(&format!("\"{}\"", crate::rules::podspec::POD_RESOURCES_ANNOTATION))
    );
}

async fn assert_is_taken_over(fixture: &str) {
    let recorded: Value = serde_json::from_str(fixture).expect("JSON");
    let node = Node::idle();
    let mut pods = recorded["pods"].to_string();
    for sandbox in items(&recorded["sandboxes"]) {
        for (recorded_id, id) in restore_sandbox(&node.runtime, sandbox).await {
            pods = pods.replace(&recorded_id, &id);
        }
    }
    let pods: Value = serde_json::from_str(&pods).expect("JSON");
    let path = |pod: &Value| {
        format!("namespaces/default/pods/{}", pod["metadata"]["name"].as_str().expect("a name"))
    };
    for pod in items(&pods) {
        let mut pod = pod.clone();
        // This kubelet must write a status of its own.
        pod["status"]["phase"] = json!("Unknown");
        node.api.put(&path(&pod), pod);
    }
    let manifest = node._data.path().join("static.yaml");
    std::fs::write(&manifest, recorded["manifest"].as_str().expect("text")).expect("written");
    let calls_before = node.runtime.calls("").len();

    node.start(&Config { static_pod_path: Some(manifest), ..Config::new("node-1", node._data.path()) });
    tokio::time::sleep(Duration::from_secs(300)).await;

    let calls = node.runtime.calls("").split_off(calls_before);
    let changes: Vec<_> = calls.iter().filter(|call| !call.contains(" exec ")).collect();
    assert!(changes.is_empty(), "{changes:?}");
    for pod in items(&pods) {
        let now = node.api.get(&path(pod)).expect("it is there");
        assert_eq!(now["metadata"]["uid"], pod["metadata"]["uid"]);
        assert_eq!(now["status"]["phase"], "Running");
        assert!(is_ready(&now["status"]) && restarts(&now["status"]) == 0, "{now:#}");
    }
}
