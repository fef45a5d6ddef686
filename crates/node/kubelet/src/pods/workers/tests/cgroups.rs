//! When a worker writes the limits of its pod's cgroup.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_refresh_of_volumes_does_not_undo_a_resize_in_progress() {
    let mut node = Node::idle();
    let root = tempfile::tempdir().expect("a directory");
    node.cpu_hierarchy = Some(root.path().to_owned());
    node.start(&Config::new("node-1", node._data.path()));
    let limited = |cpu: &str| json!({"resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": cpu}}});
    let path = node.pod(limited("250m"), json!({}));
    node.status(&path, "ready", is_ready).await;
    let quota = root.path().join("k/kubepods/burstable/podu/cpu.cfs_quota_us");
    assert_eq!(std::fs::read_to_string(&quota).expect("a file"), "25000");

    // What a resize writes before it updates the container. A change of labels refreshes the volumes.
    std::fs::write(&quota, "175000").expect("written");
    let mut pod = node.api.get(&path).expect("it is there");
    pod["metadata"]["labels"] = json!({"tier": "web"});
    node.api.put(&path, pod);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(std::fs::read_to_string(&quota).expect("a file"), "175000");
}

#[tokio::test(start_paused = true)]
async fn the_cfs_period_scales_the_quotas_of_pods_and_containers() {
    let mut node = Node::idle();
    let root = tempfile::tempdir().expect("a directory");
    node.cpu_hierarchy = Some(root.path().to_owned());
    node.start(&Config {
        cfs_period: Some(Duration::from_millis(20)),
        ..Config::new("node-1", node._data.path())
    });
    let path = node.pod(json!({"resources": {"limits": {"cpu": "250m"}}}), json!({}));
    node.status(&path, "ready", is_ready).await;

    let group = root.path().join("k/kubepods/burstable/podu");
    let of_pod = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        .map(|file| std::fs::read_to_string(group.join(file)).expect("a file"));
    assert_eq!(of_pod, ["5000", "20000"]);
    let of_container =
        node.runtime.last_created().config.and_then(|config| config.linux?.resources).expect("resources");
    assert_eq!((of_container.cpu_quota, of_container.cpu_period), (5000, 20_000));
}

#[tokio::test(start_paused = true)]
async fn the_pods_quota_is_raised_before_a_container_restarts_for_a_resize() {
    let mut node = Node::idle();
    let root = tempfile::tempdir().expect("a directory");
    node.cpu_hierarchy = Some(root.path().to_owned());
    node.start(&Config::new("node-1", node._data.path()));
    node.runtime.set_script(Script { life: None, stop: Duration::from_secs(20) });
    let policy = json!({"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]});
    let path = node.pod(policy, json!({"resources": {"limits": {"cpu": "250m"}}}));
    node.status(&path, "ready", is_ready).await;

    let quota = root.path().join("k/kubepods/burstable/podu/cpu.cfs_quota_us");
    for (limit, while_stopping, afterwards) in [("500m", "50000", "50000"), ("100m", "50000", "10000")] {
        let mut pod = node.api.get(&path).expect("it is there");
        pod["spec"]["resources"]["limits"]["cpu"] = json!(limit);
        node.api.put(&path, pod);

        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(std::fs::read_to_string(&quota).expect("a file"), while_stopping);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(std::fs::read_to_string(&quota).expect("a file"), afterwards);
    }
}
