//! Volumes of a CSI driver that uses real sockets and mounts. Like a driver in a container, it sees the kubelet's files
//! at upstream's paths.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use grpc::{Service, Status};
use host::mount::{LinuxMounts, Mounts};
use kubelet::csi::messages::*;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::machine::{Machine, is_ready, within};
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, data_dir, isolated};
use crate::server::{Authority, get};

const DRIVER: &str = "folders.example.com";

/// Dropping the driver stands for its process exiting.
#[derive(Clone)]
struct Driver {
    /// The kubelet's directory, which the driver sees at upstream's path.
    agent: PathBuf,
    /// Where volumes are kept.
    store: PathBuf,
    calls: Arc<Mutex<Vec<String>>>,
}

impl Driver {
    fn real(&self, seen: &str) -> PathBuf {
        self.agent
            .join(Path::new(seen).strip_prefix("/var/lib/kubelet").expect("as a driver's container has it"))
    }

    fn note(&self, call: String) {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).push(call);
    }

    fn calls(&self) -> String {
        std::mem::take(&mut *self.calls.lock().unwrap_or_else(PoisonError::into_inner)).join("\n")
    }

    fn mount(&self, source: &Path, at: &Path) -> Result<Empty, Status> {
        std::fs::create_dir_all(source)
            .and_then(|()| std::fs::create_dir_all(at))
            .and_then(|()| LinuxMounts.under(at))
            .and_then(|there| if there.is_empty() { LinuxMounts.bind(source, at) } else { Ok(()) })
            .map(|()| Empty {})
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn unmount(&self, at: &Path) -> Result<Empty, Status> {
        host::mount::unmount_under(&LinuxMounts, at)
            .and_then(|()| if at.exists() { std::fs::remove_dir(at) } else { Ok(()) })
            .map(|()| Empty {})
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn stage(&self, request: &NodeStageVolumeRequest) -> Result<Empty, Status> {
        self.note(format!("stage {} {:?}", request.volume_id, request.publish_context));
        self.mount(&self.store.join(&request.volume_id), &self.real(&request.staging_target_path))
    }

    fn publish(&self, request: &NodePublishVolumeRequest) -> Result<Empty, Status> {
        let pod = request.volume_context.get("csi.storage.k8s.io/pod.name").cloned().unwrap_or_default();
        self.note(format!("publish for {pod}"));
        let source = match request.staging_target_path.as_str() {
            "" => self.store.join(&request.volume_id),
            staged => self.real(staged),
        };
        let done = self.mount(&source, &self.real(&request.target_path))?;
        if let Some(words) = request.volume_context.get("words") {
            std::fs::write(source.join("words"), words).expect("written");
        }
        Ok(done)
    }

    /// Figures that no file system has, for the published volume `v1`.
    fn usage(&self, request: &NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, Status> {
        if request.volume_id != "v1" || !self.real(&request.volume_path).join("words").exists() {
            return Err(Status::not_found("no such volume"));
        }
        let bytes = VolumeUsage { available: 600, total: 1000, used: 300, unit: UNIT_BYTES };
        let inodes = VolumeUsage { available: 7, total: 10, used: 3, unit: UNIT_INODES };
        Ok(NodeGetVolumeStatsResponse { usage: vec![inodes, bytes] })
    }

    /// Starts serving, and creates the registration socket.
    fn start(&self) -> JoinSet<()> {
        let can = NodeGetCapabilitiesResponse {
            capabilities: [STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS]
                .map(|r#type| NodeServiceCapability { rpc: Some(Rpc { r#type }) })
                .into(),
        };
        let node = NodeGetInfoResponse {
            node_id: "folder-1".to_owned(),
            max_volumes_per_node: 7,
            accessible_topology: Some(Topology {
                segments: [("topology.example.com/rack".to_owned(), "r1".to_owned())].into(),
            }),
        };
        let (stage, publish, unpublish, unstage) = (self.clone(), self.clone(), self.clone(), self.clone());
        let stats = self.clone();
        let service = Service::default()
            .unary("/csi.v1.Node/NodeGetVolumeStats", move |request| ready(stats.usage(&request)))
            .unary("/csi.v1.Node/NodeGetCapabilities", move |Empty {}| ready(Ok(can.clone())))
            .unary("/csi.v1.Node/NodeGetInfo", move |Empty {}| ready(Ok(node.clone())))
            .unary("/csi.v1.Node/NodeStageVolume", move |request| ready(stage.stage(&request)))
            .unary("/csi.v1.Node/NodePublishVolume", move |request| ready(publish.publish(&request)))
            .unary("/csi.v1.Node/NodeUnpublishVolume", move |request: GiveBackRequest| {
                unpublish.note("unpublish".to_owned());
                ready(unpublish.unmount(&unpublish.real(&request.path)))
            })
            .unary("/csi.v1.Node/NodeUnstageVolume", move |request: GiveBackRequest| {
                unstage.note(format!("unstage {}", request.volume_id));
                ready(unstage.unmount(&unstage.real(&request.path)))
            });
        let told = self.clone();
        let registrar = Service::default()
            .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| {
                ready(Ok(PluginInfo {
                    r#type: CSI_PLUGIN.to_owned(),
                    name: DRIVER.to_owned(),
                    endpoint: format!("/var/lib/kubelet/plugins/{DRIVER}/csi.sock"),
                    supported_versions: vec!["1.0.0".to_owned()],
                }))
            })
            .unary(
                "/pluginregistration.Registration/NotifyRegistrationStatus",
                move |said: RegistrationStatus| {
                    told.note(format!("registered {}{}", said.plugin_registered, said.error));
                    ready(Ok(Empty {}))
                },
            );
        let own = self.agent.join("plugins").join(DRIVER);
        std::fs::create_dir_all(&own).expect("a directory");
        let sockets = [
            (own.join("csi.sock"), service),
            (self.agent.join("plugins_registry").join(format!("{DRIVER}-reg.sock")), registrar),
        ];
        let mut serving = JoinSet::new();
        for (socket, service) in sockets {
            if socket.exists() {
                std::fs::remove_file(&socket).expect("an old socket");
            }
            serving.spawn(grpc::serve(UnixListener::bind(socket).expect("a socket"), service));
        }
        serving
    }
}

/// A node with the driver, one of its volumes and a PVC.
async fn begin(data: &Path, authority: &Authority) -> (Machine, Driver, JoinSet<()>) {
    let mut machine = Machine::new(data);
    machine.config.server = Some((([127, 0, 0, 1], 10250).into(), authority.server()));
    machine.config.timing.volume_stats = Duration::ZERO;
    machine.start();
    let driver = Driver { agent: data.join("agent"), store: data.join("store"), calls: Arc::default() };
    let registry = driver.agent.join("plugins_registry");
    crate::machine::until("the folder of drivers", || registry.exists()).await;
    let serving = driver.start();
    let known = |node: Option<&Value>| (node?["spec"]["drivers"][0]["nodeID"] == "folder-1").then_some(());
    within(machine.api.until("csinodes/node-1", "the driver", known), "the driver").await;
    let source =
        json!({"driver": DRIVER, "volumeHandle": "v1", "volumeAttributes": {"words": "from the driver"}});
    machine.api.put(
        &format!("csidrivers/{DRIVER}"),
        json!({"spec": {"podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"]}}),
    );
    machine.api.put(
        "persistentvolumes/pv",
        json!({"spec": {"csi": source, "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "default", "name": "claim", "uid": "claim-uid"}}, "status": {"phase": "Bound"}}),
    );
    machine.api.put(
        "namespaces/default/persistentvolumeclaims/claim",
        json!({"metadata": {"uid": "claim-uid", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "pv", "accessModes": ["ReadWriteOnce"]}, "status": {"phase": "Bound"}}),
    );
    (machine, driver, serving)
}

/// Two pods share the PVC, which has one series of each metric.
async fn the_driver_reports_usage(authority: &Authority) {
    let page = loop {
        let (_, page) = get(authority, "/metrics").await;
        if page.contains("persistentvolumeclaim=") {
            break page;
        }
    };
    let labels = "{namespace=\"default\",persistentvolumeclaim=\"claim\"}";
    let found = page.lines().filter_map(|line| line.strip_prefix("kubelet_volume_stats_"));
    let found: Vec<_> = found.map(|line| line.replace(labels, "")).collect();
    let expected =
        "available_bytes 600, capacity_bytes 1000, inodes 10, inodes_free 7, used_bytes 300, inodes_used 3";
    assert_eq!(found.join(", "), expected);
    assert!(page.contains(&format!("/csi:{DRIVER}\",state=\"actual_state_of_world\"}} 2\n")), "{page}");
}

fn reader(volume: &Value) -> Value {
    let mut container = shell(&format!("cat /v/words >/dev/termination-log || exit 3; {FOREVER}"));
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    json!({"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "volumes": [volume]})
}

#[test]
fn a_driver_publishes_volumes_and_unpublishes_unused_ones() {
    isolated("csi::a_driver_publishes_volumes_and_unpublishes_unused_ones", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let authority = Authority::new();
            let (mut machine, driver, mut serving) = begin(&data, &authority).await;
            let node = machine.api.get("csinodes/node-1").expect("there");
            assert_eq!(node["spec"]["drivers"][0]["allocatable"]["count"], 7, "{node:#}");
            assert_eq!(node["metadata"]["ownerReferences"][0]["kind"], "Node");
            let node = machine.api.get("nodes/node-1").expect("there");
            assert_eq!(node["metadata"]["labels"]["topology.example.com/rack"], "r1", "{node:#}");

            // Unless the driver opts out, the volume must be attached first.
            let claimed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "claim"}});
            let first = machine.pod("first", reader(&claimed));
            let waits = "waiting for external-attacher of folders.example.com CSI driver to attach volume v1";
            crate::machine::until("its event", || machine.events().iter().any(|event| event.contains(waits)))
                .await;
            let name = pod_rules::attachments::name(DRIVER, "v1", "node-1");
            let status = json!({"attached": true, "attachmentMetadata": {"device": "sdb"}});
            let spec =
                json!({"attacher": DRIVER, "nodeName": "node-1", "source": {"persistentVolumeName": "pv"}});
            machine.api.put(&format!("volumeattachments/{name}"), json!({"spec": spec, "status": status}));
            machine.status(&first, "ready", is_ready).await;
            let second = machine.pod("second", reader(&claimed));
            machine.status(&second, "ready", is_ready).await;
            assert_eq!(
                driver.calls(),
                "registered true\nstage v1 {\"device\": \"sdb\"}\npublish for first\nstage v1 {\"device\": \"sdb\"}\npublish for second"
            );
            let in_use = |node: Option<&Value>| {
                (node?["status"]["volumesInUse"] == json!([format!("kubernetes.io/csi/{DRIVER}^v1")]))
                    .then_some(())
            };
            within(machine.api.until("nodes/node-1", "the volume in use", in_use), "the volume in use").await;
            within(the_driver_reports_usage(&authority), "volume metrics").await;

            // A restarted kubelet knows the volumes, and calls the driver once it is back.
            machine.stop().await;
            serving.shutdown().await;
            machine.start();
            machine.api.delete_pod(&first, 1);
            let _serving = driver.start();
            machine.gone(&first).await;
            assert_eq!(driver.calls(), "registered true\nunpublish");
            machine.api.delete_pod(&second, 1);
            machine.gone(&second).await;
            assert_eq!(driver.calls(), "unpublish\nunstage v1");
            assert_eq!(
                std::fs::read_to_string(data.join("store/v1/words")).expect("kept"),
                "from the driver"
            );

            let own =
                json!({"name": "v", "csi": {"driver": DRIVER, "volumeAttributes": {"words": "for one"}}});
            let third = machine.pod("third", reader(&own));
            machine.status(&third, "ready", is_ready).await;
            machine.api.delete_pod(&third, 1);
            machine.gone(&third).await;
            assert_eq!(driver.calls(), "publish for third\nunpublish");
            let left = LinuxMounts.under(&data.join("agent/plugins")).expect("the table");
            assert!(left.is_empty(), "{left:?}");
            machine.end().await;
        });
    });
}
