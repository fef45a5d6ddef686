//! Volume limits and SELinux labels, with a driver on a real socket that mounts nothing.

use std::future::ready;
use std::sync::atomic::{AtomicI64, Ordering};

use api_machinery::clock::Clock;
use pod_rules::attachments;
use serde_json::{Value, from_value, json};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::messages::*;
use super::*;
use crate::fake_api::FakeApi;

#[derive(Default)]
struct FakeDriver {
    limit: AtomicI64,
    /// Of the last publication.
    mount_flags: Mutex<Vec<String>>,
}

impl FakeDriver {
    fn service(self: Arc<Self>) -> grpc::Service {
        let driver = self.clone();
        grpc::Service::default()
            .unary("/csi.v1.Node/NodeGetCapabilities", |Empty {}| ready(Ok(Empty {})))
            .unary("/csi.v1.Node/NodeUnpublishVolume", |Empty {}| ready(Ok(Empty {})))
            .unary("/csi.v1.Node/NodeGetInfo", move |Empty {}| {
                let max_volumes_per_node = driver.limit.load(Ordering::SeqCst);
                ready(Ok(NodeGetInfoResponse { max_volumes_per_node, ..Default::default() }))
            })
            .unary("/csi.v1.Node/NodePublishVolume", move |request: NodePublishVolumeRequest| {
                *self.mount_flags.lock() = request.volume_capability.unwrap().mount.unwrap().mount_flags;
                ready(Ok(Empty {}))
            })
    }
}

struct TestNode {
    api: FakeApi,
    csi: Arc<CsiManager>,
    driver: Arc<FakeDriver>,
    tasks: JoinSet<()>,
    _directory: tempfile::TempDir,
}

impl TestNode {
    /// The node `n` with SELinux and the driver `d`.
    async fn new(driver_spec: Value) -> Self {
        let api = FakeApi::default();
        api.put("nodes/n", json!({"status": {"volumesInUse": [attachments::unique_volume_name("d", "h")]}}));
        api.put("csidrivers/d", json!({"spec": driver_spec}));
        let directory = tempfile::tempdir().unwrap();
        let context = api.context(Clock::system());
        let events = EventRecorder::new(&context, "n", None);
        let config = Config::new("n", directory.path());
        let mut csi =
            CsiManager::new(context, &config, events, Arc::default(), Arc::new(host::mount::LinuxMounts));
        Arc::get_mut(&mut csi).unwrap().has_selinux = true;

        let driver = Arc::<FakeDriver>::default();
        let endpoint = directory.path().join("d.sock").display().to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(grpc::serve(UnixListener::bind(&endpoint).unwrap(), driver.clone().service()));
        let info = PluginInfo {
            r#type: CSI_PLUGIN.into(),
            name: "d".into(),
            endpoint,
            supported_versions: vec!["1.0.0".into()],
        };
        registration::register(&csi, &info).await.unwrap();
        Self { api, csi, driver, tasks, _directory: directory }
    }

    /// Publishes the volume `h` for a pod with this SELinux level. Returns the mount options.
    async fn publish(&self, uid: &str, level: &str) -> Result<String, PublishError> {
        let pod = from_value(json!({"metadata": {"uid": uid}, "spec": {
            "securityContext": {"seLinuxOptions": {"level": level}},
            "containers": [{"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        }}));
        let volume = from_value(
            json!({"metadata": {"name": "pv"}, "spec": {"csi": {"driver": "d", "volumeHandle": "h"}}}),
        );
        let source = persistent_source(&volume.unwrap(), &Default::default(), "data", false).unwrap();
        self.csi.publish(&pod.unwrap(), &source).await?;
        Ok(self.driver.mount_flags.lock().join(" "))
    }

    async fn wait_for_limit(&self, count: i64) {
        let has_limit = |node: Option<&Value>| {
            (node?["spec"]["drivers"][0]["allocatable"]["count"] == count).then_some(())
        };
        self.api.until("csinodes/n", "updated", has_limit).await;
    }
}

#[tokio::test]
async fn the_volume_limit_follows_the_driver() {
    let mut node = TestNode::new(json!({})).await;
    let csi = node.csi.clone();
    node.tasks.spawn(async move { csi.track_volume_limit("d", csi.context.shutdown.clone()).await });

    node.driver.limit.store(7, Ordering::SeqCst);
    node.api.put("csidrivers/d", json!({"spec": {"nodeAllocatableUpdatePeriodSeconds": 1}}));
    node.wait_for_limit(7).await;
}

#[tokio::test]
async fn an_attachment_that_exceeds_the_volume_limit_updates_it() {
    let node = TestNode::new(json!({"nodeAllocatableUpdatePeriodSeconds": 3600})).await;
    node.driver.limit.store(3, Ordering::SeqCst);
    let status = json!({"attached": false, "attachError": {"errorCode": 8, "message": "full"}});
    node.api
        .put(&format!("volumeattachments/{}", attachments::name("d", "h", "n")), json!({"status": status}));

    assert!(matches!(node.publish("a", "").await, Err(PublishError::AttachLimit(_))));
    node.wait_for_limit(3).await;
}

#[tokio::test]
async fn a_volume_is_mounted_with_one_selinux_label_at_a_time() {
    let node = TestNode::new(json!({"attachRequired": false, "seLinuxMount": true})).await;
    let option = |level: &str| format!("context=\"system_u:object_r:container_file_t:{level}\"");
    for uid in ["a", "a", "b"] {
        assert_eq!(node.publish(uid, "s0:c1,c2").await.unwrap(), option("s0:c1,c2"));
    }

    for holder in ["a", "b"] {
        let error = node.publish("c", "s0:c3").await.unwrap_err();
        assert!(error.to_string().contains("different SELinux label"), "{error}");
        node.csi.unpublish_all(holder).await.unwrap();
    }
    assert_eq!(node.publish("c", "s0:c3").await.unwrap(), option("s0:c3"));
}

#[tokio::test]
async fn a_volume_that_is_mounted_without_a_label_is_still_shared() {
    let node = TestNode::new(json!({"attachRequired": false})).await;
    assert_eq!(node.publish("a", "s0:c1").await.unwrap(), "");
    node.api.put("csidrivers/d", json!({"spec": {"attachRequired": false, "seLinuxMount": true}}));
    assert_eq!(node.publish("b", "s0:c1").await.unwrap(), "");
}
