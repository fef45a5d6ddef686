//! Pods that are updated or deleted while their containers start, crash or run.

use super::*;

impl Node {
    pub(super) fn update(&self, path: &str, change: impl FnOnce(&mut Value)) {
        let mut pod = self.api.get(path).expect("a pod");
        change(&mut pod);
        self.api.put(path, pod);
    }
}

#[tokio::test(start_paused = true)]
async fn downward_api_files_follow_the_pod_even_if_another_volume_fails() {
    let node = Node::new();
    let field = |name: &str| json!({"path": name, "fieldRef": {"fieldPath": format!("metadata.{name}")}});
    let cpu = json!({"containerName": "main", "resource": "limits.cpu", "divisor": "1m"});
    let items = json!([field("labels"), field("annotations"), {"path": "cpu", "resourceFieldRef": cpu}]);
    let volumes =
        json!([{"name": "map", "configMap": {"name": "m"}}, {"name": "v", "downwardAPI": {"items": items}}]);
    node.api.put("namespaces/default/configmaps/m", json!({}));
    let mut container = mounting(&["map", "v"]);
    container["resources"] = json!({"limits": {"cpu": "100m"}});
    let path = node.pod(container, json!({"volumes": volumes}));
    node.status(&path, "ready", is_ready).await;
    let read = async |name: &str| {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let volume = node._data.path().join("agent/pods/u/volumes/kubernetes.io~downward-api/v");
        std::fs::read_to_string(volume.join(name)).expect("a file")
    };
    assert_eq!(read("labels").await, "");
    node.update(&path, |pod| pod["metadata"]["labels"] = json!({"a": "1"}));
    assert_eq!(read("labels").await, "a=\"1\"");
    node.update(&path, |pod| pod["spec"]["containers"][0]["resources"]["limits"]["cpu"] = json!("200m"));
    assert_eq!(read("cpu").await, "200");
    node.api.delete_pod("namespaces/default/configmaps/m", 0);
    assert_eq!(read("annotations").await, "");
    node.update(&path, |pod| pod["metadata"]["annotations"] = json!({"b": "2"}));
    assert_eq!(read("annotations").await, "b=\"2\"");
}

#[tokio::test(start_paused = true)]
async fn a_pod_stays_ready_while_its_image_changes_unless_that_is_slow() {
    for (start_delay, stays_ready) in [(Duration::from_millis(300), true), (Duration::from_secs(5), false)] {
        let node = Node::new();
        let path = node.pod(json!({}), json!({}));
        node.status(&path, "ready", is_ready).await;
        let earlier_states = node.api.history(&path).len();
        node.runtime.add_image("image:2");
        node.runtime.set_start_delay(start_delay);
        node.update(&path, |pod| pod["spec"]["containers"][0]["image"] = json!("image:2"));
        node.status(&path, "ready again", |status| restarts(status) == 1 && is_ready(status)).await;
        let states = node.api.history(&path).split_off(earlier_states);
        assert_eq!(states.iter().all(|pod| is_ready(&pod["status"])), stays_ready, "{start_delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_image_resets_the_restart_backoff() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(1), 1)), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "restarted five times", |status| restarts(status) == 5).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.update(&path, |pod| pod["spec"]["containers"][0]["image"] = json!("image:2"));
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(node.runtime.calls("pull image:2").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn readiness_is_probed_as_soon_as_the_startup_probe_succeeds() {
    let node = Node::new();
    node.runtime.set_exec_code(1);
    let startup = json!({"exec": {"command": ["started"]}, "periodSeconds": 100, "failureThreshold": 99});
    let readiness = json!({"exec": {"command": ["ready", "$(A)"]}, "periodSeconds": 3000});
    let env = json!([{"name": "A", "value": "expanded"}]);
    let path = node.pod(json!({"startupProbe": startup, "readinessProbe": readiness, "env": env}), json!({}));
    tokio::time::sleep(Duration::from_secs(3050)).await;
    node.runtime.set_exec_code(0);
    node.status(&path, "ready", is_ready).await;
    let started = seconds(&node.runtime.calls("exec started"));
    assert_eq!(seconds(&node.runtime.calls("exec ready expanded")), started[started.len() - 1..]);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_lets_a_start_in_the_runtime_finish() {
    let node = Node::new();
    node.runtime.set_start_delay(Duration::from_secs(10));
    let hook = json!({"lifecycle": {"postStart": {"exec": {"command": ["hook"]}}}});
    let path = node.pod(hook, json!({}));
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.api.delete_pod(&path, 30);
    node.gone(&path).await;
    assert_eq!(node.runtime.calls("start").len(), 1, "the call was not dropped");
    assert!(node.runtime.calls("exec").is_empty());
    let last = node.api.history(&path).pop().expect("a pod");
    assert_eq!(last["status"]["containerStatuses"][0]["state"]["terminated"]["reason"], "Completed");
    assert_eq!(node.events("Started").len(), 1, "the result of the start is reported");
}

#[tokio::test(start_paused = true)]
async fn containers_without_limits_follow_the_pod_level_limits() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({"resources": {"limits": {"cpu": "1", "memory": "1000"}}}));
    node.status(&path, "ready", is_ready).await;
    let created =
        node.runtime.last_created().config.and_then(|config| config.linux?.resources).expect("limits");
    assert_eq!((created.cpu_quota, created.memory_limit_in_bytes), (100_000, 1000));
    node.update(&path, |pod| pod["spec"]["resources"]["limits"]["memory"] = json!("2000"));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let updates = node.runtime.calls("update");
    assert!(matches!(&updates[..], [one] if one.ends_with("quota=100000 memory=2000")), "{updates:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_level_resize_while_the_kubelet_was_down_reaches_the_containers() {
    let mut node = Node::new();
    let path = node.pod(json!({}), json!({"resources": {"limits": {"memory": "1000"}}}));
    node.status(&path, "ready", is_ready).await;
    node.context.shutdown.cancel();
    tokio::time::sleep(Duration::from_secs(5)).await;

    node.update(&path, |pod| pod["spec"]["resources"]["limits"]["memory"] = json!("2000"));
    node.context = node.api.context(node.context.clock.clone());
    node.workers = WorkerRegistry::default();
    node.start(&Config::new("node-1", node._data.path()));

    node.status(&path, "resized", |status| status["resources"]["limits"]["memory"] == "2000").await;
    let updates = node.runtime.calls("update");
    assert!(matches!(&updates[..], [one] if one.ends_with("memory=2000")), "{updates:?}");
}

#[tokio::test(start_paused = true)]
async fn added_pod_level_resources_have_no_effect_until_they_fit() {
    let mut node = Node::new();
    let requesting = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
    let other = node.named_pod("other", "o", requesting("1500m"), json!({}));
    let path =
        node.pod(json!({"resources": {"requests": {"cpu": "100m", "ephemeral-storage": "0"}}}), json!({}));
    node.status(&path, "ready", is_ready).await;

    node.update(&path, |pod| pod["spec"]["resources"] = json!({"requests": {"cpu": "1"}}));
    node.status(&path, "deferred", |status| status["conditions"].to_string().contains("Deferred")).await;
    node.restart_kubelet().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(node.api.history(&path).iter().all(|pod| pod["status"]["allocatedResources"]["cpu"] != "1"));
    assert!(node.runtime.calls("update").is_empty());
    // The status still has the containers' totals, which are no pod-level grant.
    node.status(&path, "totals", |status| status["allocatedResources"]["ephemeral-storage"] == "0").await;

    node.api.delete_pod(&other, 1);
    node.status(&path, "granted", |status| status["allocatedResources"]["cpu"] == "1").await;
}

#[tokio::test(start_paused = true)]
async fn the_resize_policy_applies_to_an_inherited_limit() {
    let node = Node::new();
    let policy = json!({"resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]});
    let path = node.pod(policy, json!({"resources": {"limits": {"cpu": "1", "memory": "1000"}}}));
    node.status(&path, "ready", is_ready).await;

    for (resource, limit, starts) in [("cpu", "500m", 1), ("memory", "2000", 2), ("memory", "1000", 3)] {
        node.update(&path, |pod| pod["spec"]["resources"]["limits"][resource] = json!(limit));
        node.status(&path, "resized", |status| status["resources"]["limits"][resource] == limit).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(node.runtime.calls("start").len(), starts, "{resource}={limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_level_limit_is_not_lowered_below_the_usage_of_all_containers() {
    let node = Node::new();
    let containers = ["main", "other"].map(|name| json!({"name": name, "image": "image:1"}));
    let path =
        node.pod(json!({}), json!({"containers": containers, "resources": {"limits": {"memory": "2000"}}}));
    node.status(&path, "ready", is_ready).await;

    node.runtime.set_memory(600);
    node.update(&path, |pod| pod["spec"]["resources"]["limits"]["memory"] = json!("1000"));
    let error = "pod memory limit (1000) below current usage (1200)";
    let status =
        node.status(&path, "refused", |status| status["conditions"].to_string().contains(error)).await;
    assert_eq!(status["resources"]["limits"]["memory"], "2000");

    node.runtime.set_memory(400);
    node.status(&path, "resized", |status| status["resources"]["limits"]["memory"] == "1000").await;
}

#[tokio::test(start_paused = true)]
async fn each_exit_of_a_container_is_counted_once() {
    let node = Node::new();
    node.status(&node.pod(json!({}), json!({})), "ready", is_ready).await;
    for _ in 0..2 {
        // The registry is shared, and no other test has this code.
        node.runtime.exit("main", 173);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }

    let page = instrumentation::KUBELET.page().text();
    let series = r#"kubelet_terminated_containers_total{container_type="container",exit_code="173","#;
    assert!(page.lines().any(|line| line.starts_with(series) && line.ends_with(" 2")), "{page}");
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_cannot_be_run_is_tried_three_times() {
    let node = Node::new();
    node.runtime.fail_next_execs(2);
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 100});
    node.status(&node.pod(json!({"startupProbe": probe}), json!({})), "ready", is_ready).await;
    assert!(node.seconds() < 10 && node.events("Unhealthy").is_empty(), "{}", node.seconds());
}

#[tokio::test(start_paused = true)]
async fn a_status_reports_its_sandbox_and_its_generation() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;

    node.update(&path, |pod| {
        pod["spec"]["activeDeadlineSeconds"] = json!(10_000);
        pod["metadata"]["generation"] = json!(7);
    });
    node.status(&path, "the update is observed", |status| {
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        status["observedGeneration"] == 7
            && conditions
                .any(|found| found["type"] == "PodReadyToStartContainers" && found["status"] == "True")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_exec_probe_fails_at_its_timeout() {
    let node = Node::new();
    let probe = json!({"exec": {"command": ["hang"]}, "timeoutSeconds": 3, "failureThreshold": 1});
    let path = node.pod(json!({"livenessProbe": probe}), json!({}));

    node.status(&path, "restarted twice", |status| restarts(status) == 2).await;
    assert!(node.events("Unhealthy")[0].contains("timed out after 3s"));
}

#[tokio::test(start_paused = true)]
async fn the_restart_backoff_has_a_configurable_maximum() {
    let mut node = Node::idle();
    node.facts.max_restart_delay = Some(Duration::from_secs(5));
    node.start(&Config::new("node-1", node._data.path()));
    node.runtime.set_script(Script { life: Some((Duration::from_secs(1), 1)), ..Script::default() });

    node.status(&node.pod(json!({}), json!({})), "restarted six times", |status| restarts(status) == 6).await;
    assert!(node.seconds() < 60, "{}", node.seconds());
}
