//! PVCs of local PersistentVolumes that are directories.

use std::os::unix::fs::MetadataExt;

use offload::PathExt;

use super::*;

pub(super) const CLAIM: &str = "namespaces/default/persistentvolumeclaims/data";

impl Node {
    pub(super) fn disk(&self) -> PathBuf {
        self._data.path().join("disk")
    }

    /// Creates the PVC `data`, and its PersistentVolume `pv` with more of a spec.
    fn local_claim(&self, more: Value) {
        std::fs::create_dir_all(self.disk()).expect("a directory");
        let mut spec =
            json!({"local": {"path": self.disk()}, "claimRef": {"namespace": "default", "name": "data"}});
        add(&mut spec, more);
        let metadata = json!({"annotations": {"pv.beta.kubernetes.io/gid": "4321"}});
        self.api.put("persistentvolumes/pv", json!({"metadata": metadata, "spec": spec}));
        let metadata = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        self.api.put(CLAIM, json!({"metadata": metadata, "spec": {"volumeName": "pv"}}));
    }

    pub(super) fn pod_with_claim(&self, name: &str, mut spec: Value) -> String {
        spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        self.named_pod(name, name, mounting(&["data"]), spec)
    }

    pub(super) async fn events_after_a_minute(&self, reason: &str) -> Vec<String> {
        tokio::time::sleep(Duration::from_secs(60)).await;
        self.events(reason)
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_of_another_node_is_not_mounted() {
    let node = Node::new();
    let term = json!({"matchExpressions": [{"key": "rack", "operator": "In", "values": ["far"]}]});
    node.local_claim(json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}));
    let path = node.pod_with_claim("db", json!({}));
    let refusal = "MountVolume.NodeAffinity check failed for volume \"pv\" : no matching NodeSelectorTerms";
    assert_eq!(node.events_after_a_minute("FailedMount").await, [refusal]);
    assert!(node.runtime.calls("sandbox").is_empty());

    let mut own = node.api.get("nodes/node-1").expect("it is there");
    own["metadata"]["labels"] = json!({"rack": "far"});
    node.api.put("nodes/node-1", own);
    node.status(&path, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_read_write_once_pod_volume_has_one_pod_at_a_time() {
    let node = Node::new();
    node.local_claim(json!({"accessModes": ["ReadWriteOncePod"]}));
    let first = node.pod_with_claim("first", json!({}));
    node.status(&first, "ready", is_ready).await;
    let second = node.pod_with_claim("second", json!({}));
    let events = node.events_after_a_minute("FailedMount").await;
    assert!(events[0].ends_with("is already in use by another pod"), "{events:?}");
    assert_eq!(node.runtime.calls("start").len(), 1);
    node.api.delete_pod(&first, 1);
    node.status(&second, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_pod_leaves_the_group_of_a_volume_alone() {
    let node = Node::new();
    node.local_claim(json!({}));
    let first = node.pod_with_claim("first", json!({}));
    node.status(&first, "ready", is_ready).await;
    let second = node.pod_with_claim("second", json!({"securityContext": {"fsGroup": 2222}}));
    node.status(&second, "ready", is_ready).await;
    assert_ne!(node.disk().stat().expect("it is there").gid(), 2222);
    assert_eq!(node.events_after_a_minute("AlreadyMountedVolume").await.len(), 1);

    let linux = node.runtime.last_created().config.and_then(|config| config.linux);
    let context = linux.and_then(|linux| linux.security_context).expect("a security context");
    assert_eq!(context.supplemental_groups, [2222, 4321], "fsGroup, and the group of the annotation");
}

#[tokio::test(start_paused = true)]
async fn a_link_from_before_a_reboot_does_not_prove_that_the_disk_is_there() {
    let node = Node::new();
    node.local_claim(json!({}));
    std::fs::remove_dir(node.disk()).expect("removed");
    // Only now: at its start, the kubelet removes the directories of pods that it does not know.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let links = node._data.path().join("agent/pods/db/volume-claims");
    std::fs::create_dir_all(&links).expect("a directory");
    std::os::unix::fs::symlink(node.disk(), links.join("data")).expect("a link");
    let path = node.pod_with_claim("db", json!({}));
    let events = node.events_after_a_minute("FailedMount").await;
    assert!(events[0].ends_with("disk\" does not exist"), "{events:?}");
    std::fs::create_dir(node.disk()).expect("the disk is back");
    node.status(&path, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_container_does_not_restart_on_a_disk_that_has_gone() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(10), 1)), ..Script::default() });
    node.local_claim(json!({}));
    let path = node.pod_with_claim("db", json!({}));
    node.status(&path, "ready", is_ready).await;
    std::fs::remove_dir(node.disk()).expect("removed");
    let events = node.events_after_a_minute("Failed").await;
    assert!(events[0].ends_with("disk\" does not exist"), "{events:?}");
    assert_eq!(node.runtime.calls("start").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_expansion_of_a_volume_in_use_is_completed() {
    let node = Node::new();
    node.local_claim(json!({"capacity": {"storage": "2Gi"}}));
    let path = node.pod_with_claim("db", json!({}));
    node.status(&path, "ready", is_ready).await;
    let mut claim = node.api.get(CLAIM).expect("it is there");
    claim["spec"]["resources"] = json!({"requests": {"storage": "2Gi"}});
    claim["status"] = json!({"capacity": {"storage": "1Gi"}});
    node.api.put(CLAIM, claim);
    let is_grown = |claim: Option<&Value>| (claim?["status"]["capacity"]["storage"] == "2Gi").then_some(());
    node.api.until(CLAIM, "expanded", is_grown).await;
}

#[tokio::test(start_paused = true)]
async fn a_pull_names_the_sandbox_with_the_groups_of_its_volumes() {
    let node = Node::new();
    node.local_claim(json!({}));
    let mut container = mounting(&["data"]);
    container["imagePullPolicy"] = json!("Always");
    node.pod(
        container,
        json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}),
    );
    tokio::time::sleep(Duration::from_secs(5)).await;
    let context = node.runtime.last_pull().sandbox_config.and_then(|config| config.linux?.security_context);
    assert_eq!(context.expect("a context").supplemental_groups, [4321]);
}
