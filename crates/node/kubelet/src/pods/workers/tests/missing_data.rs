//! Volumes whose directory or device has gone. Disks that are not mounted need real mounts, and are tested end to end.

use super::claims::CLAIM;
use super::*;

const EXITS_SOON: Option<(Duration, i32)> = Some((Duration::from_secs(10), 1));

impl Node {
    fn provisioned_directory(&self) -> PathBuf {
        self.disk().join("pvc-1_default_data")
    }

    /// Creates the PVC `data` and its local-path volume, as the provisioner does. `field` is `local` or `hostPath`.
    fn provision(&self, field: &str, is_tracked: bool) {
        let mut annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
        if is_tracked {
            annotations["local-path.skiff.dev/tracked-by"] = json!("1");
        }
        let term = json!({"matchExpressions": [{"key": "rack", "operator": "DoesNotExist"}]});
        let spec = json!({
            field: {"path": self.provisioned_directory(), "type": "DirectoryOrCreate"},
            "claimRef": {"namespace": "default", "name": "data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        });
        self.api
            .put("persistentvolumes/pvc-1", json!({"metadata": {"annotations": annotations}, "spec": spec}));

        let metadata = json!({"uid": "1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        self.api.put(CLAIM, json!({"metadata": metadata, "spec": {"volumeName": "pvc-1"}}));
    }

    /// Waits until the PVC reports a loss, and returns its time.
    async fn reported_loss(&self) -> Value {
        let find = |claim: Option<&Value>| {
            let mut conditions = claim?["status"]["conditions"].as_array()?.iter();
            let loss =
                conditions.find(|one| one["reason"] == "DirectoryMissing" && one["status"] == "True")?;
            Some(loss["lastTransitionTime"].clone())
        };
        self.api.until(CLAIM, "missing", find).await
    }

    fn accept_empty(&self, until: Value) {
        let mut claim = self.api.get(CLAIM).expect("it is there");
        claim["metadata"]["annotations"]["skiff.dev/accept-empty-volume"] = until;
        self.api.put(CLAIM, claim);
    }

    fn pod_with_host_path(&self, source: Value) -> String {
        self.pod(mounting(&["v"]), json!({"volumes": [{"name": "v", "hostPath": source}]}))
    }
}

#[tokio::test(start_paused = true)]
async fn a_used_volume_waits_until_its_loss_is_accepted_and_that_counts_once() {
    for field in ["local", "hostPath"] {
        let node = Node::new();
        node.provision(field, true);
        let first = node.pod_with_claim("first", json!({}));
        node.status(&first, "ready", is_ready).await;

        std::fs::remove_dir(node.provisioned_directory()).expect("it was created");
        let second = node.pod_with_claim("second", json!({}));
        let since = node.reported_loss().await;
        let events = node.events_after_a_minute("FailedMount").await;
        assert!(events[0].contains("has held data, and does not exist"), "{events:?}");
        assert!(!node.provisioned_directory().exists(), "{field}");

        node.accept_empty(since.clone());
        node.status(&second, "ready", is_ready).await;

        std::fs::remove_dir(node.provisioned_directory()).expect("it was created again");
        let third = node.pod_with_claim("third", json!({}));
        assert_ne!(node.reported_loss().await, since);
        tokio::time::sleep(Duration::from_secs(60)).await;
        std::fs::create_dir(node.provisioned_directory()).expect("the annotation is used up");
        std::fs::write(node.provisioned_directory().join("table"), "rows").expect("the data is back");
        node.status(&third, "ready", is_ready).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_static_host_path_without_a_type_starts_at_first_and_after_one_acceptance() {
    let node = Node::new();
    node.provision("hostPath", false);
    let mut volume = node.api.get("persistentvolumes/pvc-1").expect("it is there");
    volume["metadata"]["annotations"] = json!({});
    volume["spec"]["hostPath"] = json!({"path": node.provisioned_directory()});
    node.api.put("persistentvolumes/pvc-1", volume);

    let first = node.pod_with_claim("first", json!({}));
    node.status(&first, "ready", is_ready).await;

    std::fs::remove_dir(node.provisioned_directory()).expect("it was created");
    let second = node.pod_with_claim("second", json!({}));
    node.accept_empty(node.reported_loss().await);
    node.status(&second, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_container_does_not_restart_on_a_new_directory_for_a_volume_of_an_earlier_release() {
    for field in ["local", "hostPath"] {
        let node = Node::new();
        node.runtime.set_script(Script { life: EXITS_SOON, ..Script::default() });
        node.provision(field, false);
        let path = node.pod_with_claim("db", json!({}));
        node.status(&path, "ready", is_ready).await;

        // An earlier release has left no condition.
        node.provision(field, false);
        std::fs::remove_dir(node.provisioned_directory()).expect("it was created");
        let since = node.reported_loss().await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(node.runtime.calls("start").len(), 1, "{field}");

        node.accept_empty(since);
        node.status(&path, "restarted", |status| restarts(status) > 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_waits_for_the_device_that_it_had() {
    for path_type in ["CharDevice", ""] {
        let node = Node::new();
        node.runtime.set_script(Script { life: EXITS_SOON, ..Script::default() });
        let stick = node.disk();
        std::os::unix::fs::symlink("/dev/zero", &stick).expect("plugged in");
        let path = node.pod_with_host_path(json!({"path": stick, "type": path_type}));
        node.status(&path, "ready", is_ready).await;

        std::fs::remove_file(&stick).expect("unplugged");
        let events = node.events_after_a_minute("Failed").await;
        assert!(events[0].contains("hostPath type check failed"), "{events:?}");
        assert_eq!(node.runtime.calls("start").len(), 1, "{path_type}");

        std::os::unix::fs::symlink("/dev/zero", &stick).expect("plugged in again");
        node.status(&path, "restarted", |status| restarts(status) > 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_runtime_never_gets_the_path_of_a_missing_device() {
    let node = Node::new();
    let path = node.pod_with_host_path(json!({"path": "/dev/serial/by-id/no-such-stick"}));
    node.status(&path, "ready", is_ready).await;

    let mounts = node.runtime.last_created().config.expect("a configuration").mounts;
    assert!(mounts[0].host_path.ends_with("host-paths/v.empty"), "{mounts:?}");
    assert_eq!(node.events_after_a_minute("DeviceMissing").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_partial_copy_is_noticed_with_or_without_a_node_affinity() {
    for is_pinned in [true, false] {
        let node = Node::new();
        node.provision("hostPath", true);
        if !is_pinned {
            let mut volume = node.api.get("persistentvolumes/pvc-1").expect("it is there");
            volume["spec"]["nodeAffinity"] = Value::Null;
            node.api.put("persistentvolumes/pvc-1", volume);
        }
        let directory = node.provisioned_directory();
        let write = |name: &str| std::fs::write(directory.join(name), "rows").expect("written");

        let first = node.pod_with_claim("first", json!({}));
        node.status(&first, "ready", is_ready).await;
        write("a");
        write("b");
        node.api.delete_pod(&first, 1);
        node.gone(&first).await;

        #[expect(clippy::disallowed_methods, reason = "birth times advance with the kernel's tick")]
        std::thread::sleep(Duration::from_millis(20));
        std::fs::rename(&directory, node.disk().join("old")).expect("renamed");
        std::fs::create_dir(&directory).expect("created");
        write("a");
        let second = node.pod_with_claim("second", json!({}));
        let events = node.events_after_a_minute("FailedMount").await;
        assert!(events.iter().any(|event| event.contains("has 1 of 2 entries")), "{is_pinned}: {events:?}");

        write("b");
        node.status(&second, "ready", is_ready).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_volume_that_an_earlier_release_has_moved_or_restored_starts() {
    let node = Node::new();
    node.provision("local", false);
    let mut claim = node.api.get(CLAIM).expect("it is there");
    let first_use = "2020-01-01T00:00:00Z";
    claim["status"] = json!({"conditions": [{"type": "skiff.dev/Initialized", "status": "True", "lastTransitionTime": first_use}]});
    node.api.put(CLAIM, claim);
    std::fs::create_dir_all(node.provisioned_directory()).expect("created");

    let pod = node.pod_with_claim("db", json!({}));
    node.status(&pod, "ready", is_ready).await;
}
