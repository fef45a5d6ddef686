//! Where static pods come from, and what becomes of them after a reboot.

use super::*;

const MANIFEST: &str =
    "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: 'image:1'}]}}";
const MIRROR: &str = "namespaces/default/pods/web-node-1";

impl Node {
    fn start_with_manifests(&self, path: &Path) {
        self.start(&Config {
            static_pod_path: Some(path.to_owned()),
            ..Config::new("node-1", self._data.path())
        });
    }

    fn write_manifest(&self) -> PathBuf {
        let file = self._data.path().join("web.yaml");
        std::fs::write(&file, MANIFEST).expect("a manifest");
        file
    }
}

#[tokio::test(start_paused = true)]
async fn a_linked_manifest_is_found_and_a_moved_directory_stops_its_pods() {
    let node = Node::idle();
    let directory = node._data.path().join("manifests");
    std::fs::create_dir(&directory).expect("a directory");
    node.start_with_manifests(&directory);
    tokio::time::sleep(Duration::from_secs(5)).await;
    std::os::unix::fs::symlink(node.write_manifest(), directory.join("web.yaml")).expect("a link");
    node.status(MIRROR, "ready", is_ready).await;

    std::fs::rename(&directory, node._data.path().join("stopped")).expect("moved");
    node.gone(MIRROR).await;
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_that_a_shutdown_terminated_runs_again_after_the_reboot() {
    let before = Node::idle();
    before.start_with_manifests(&before.write_manifest());
    before.status(MIRROR, "ready", is_ready).await;
    let eviction = Eviction {
        reason: "Terminated".to_owned(),
        message: String::new(),
        grace: Duration::ZERO,
        disruption_target: true,
    };
    assert!(before.workers.evict(uid(&before.workers.active_pods()[0]), eviction));
    before.status(MIRROR, "failed", |status| status["phase"] == "Failed").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let mirror = before.api.get(MIRROR).expect("the kubelet that ended the pod keeps its mirror pod");
    assert_eq!(mirror["status"]["reason"], "Terminated");

    let after = Node::idle();
    after.api.put(MIRROR, mirror);
    after.start_with_manifests(&after.write_manifest());
    after.status(MIRROR, "running", |status| status["phase"] == "Running").await;
    assert!(after.runtime.calls("stop").is_empty());
}
