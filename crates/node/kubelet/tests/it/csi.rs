//! Volumes of a CSI driver that uses real sockets and mounts. Like a driver in a container, it sees the kubelet's files
//! at upstream's paths.

use std::future::ready;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use grpc::{Service, Status};
use host::mount::{LinuxMounts, Mounts};
use kubelet::csi::messages::*;
use offload::PathExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::machine::{Machine, is_ready, within};
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, data_dir, isolated, run};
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
        self.calls.lock().push(call);
    }

    fn calls(&self) -> String {
        std::mem::take(&mut *self.calls.lock()).join("\n")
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
            .and_then(|()| if at.is_directory() { std::fs::remove_dir(at) } else { Ok(()) })
            .map(|()| Empty {})
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn unpublish(&self, target: &Path) -> Result<Empty, Status> {
        let sub_paths = target.ancestors().nth(4).expect("the pod's directory").join("volume-subpaths");
        let left = LinuxMounts.under(&sub_paths).expect("the table");
        self.note(if left.is_empty() { "unpublish".to_owned() } else { format!("unpublish under {left:?}") });
        self.unmount(target)
    }

    fn stage(&self, request: &NodeStageVolumeRequest) -> Result<Empty, Status> {
        self.note(format!("stage {} {:?}", request.volume_id, request.publish_context));
        if is_block(request.volume_capability.as_ref()) {
            return Ok(Empty {});
        }
        self.mount(&self.store.join(&request.volume_id), &self.real(&request.staging_target_path))
    }

    /// As kubernetes-csi's hostpath driver, creates the file but not its directory.
    fn publish_device(&self, target: &Path) -> Result<Empty, Status> {
        std::fs::write(target, "")
            .and_then(|()| LinuxMounts.bind(&self.store.join("device"), target))
            .map(|()| Empty {})
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Volumes hold at most 4 GiB.
    fn expand(&self, request: &NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let bytes = request.capacity_range.unwrap_or_default().required_bytes;
        let exist = [&request.volume_path, &request.staging_target_path].map(|path| self.real(path).exists());
        let block = is_block(request.volume_capability.as_ref());
        self.note(format!(
            "expand to {} GiB, block {block}, paths {exist:?}, {:?}",
            bytes >> 30,
            request.secrets
        ));
        if bytes > 4 << 30 {
            return Err(Status::out_of_range("too large"));
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes: bytes })
    }

    fn publish(&self, request: &NodePublishVolumeRequest) -> Result<Empty, Status> {
        let pod = request.volume_context.get("csi.storage.k8s.io/pod.name").cloned().unwrap_or_default();
        self.note(format!("publish for {pod}"));
        if is_block(request.volume_capability.as_ref()) {
            return self.publish_device(&self.real(&request.target_path));
        }
        if let Some(words) = request.secrets.get("words") {
            std::fs::create_dir_all(self.store.join(&request.volume_id)).expect("a directory");
            std::fs::write(self.store.join(&request.volume_id).join("words"), words).expect("written");
        }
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
            capabilities: [STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME]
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
        let stage = self.clone();
        let publish = self.clone();
        let unpublish = self.clone();
        let unstage = self.clone();
        let stats = self.clone();
        let expand = self.clone();
        let service = Service::default()
            .unary("/csi.v1.Node/NodeExpandVolume", move |request| ready(expand.expand(&request)))
            .unary("/csi.v1.Node/NodeGetVolumeStats", move |request| ready(stats.usage(&request)))
            .unary("/csi.v1.Node/NodeGetCapabilities", move |Empty {}| ready(Ok(can.clone())))
            .unary("/csi.v1.Node/NodeGetInfo", move |Empty {}| ready(Ok(node.clone())))
            .unary("/csi.v1.Node/NodeStageVolume", move |request| ready(stage.stage(&request)))
            .unary("/csi.v1.Node/NodePublishVolume", move |request| ready(publish.publish(&request)))
            .unary("/csi.v1.Node/NodeUnpublishVolume", move |request: NodeTeardownRequest| {
                ready(unpublish.unpublish(&unpublish.real(&request.path)))
            })
            .unary("/csi.v1.Node/NodeUnstageVolume", move |request: NodeTeardownRequest| {
                unstage.note(format!("unstage {}", request.volume_id));
                ready(unstage.unmount(&unstage.real(&request.path)))
            });
        let reported = self.clone();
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
                move |outcome: RegistrationStatus| {
                    reported.note(format!("registered {}{}", outcome.plugin_registered, outcome.error));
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

fn is_block(capability: Option<&VolumeCapability>) -> bool {
    capability.is_some_and(|capability| capability.block.is_some() && capability.mount.is_none())
}

/// A node with the driver, one of its volumes and a PVC.
async fn begin(data: &Path, authority: &Authority) -> (Machine, Driver, JoinSet<()>) {
    let mut machine = Machine::new(data);
    machine.config.server = Some((([127, 0, 0, 1], 10250).into(), authority.server()));
    machine.config.timing.volume_stats = Duration::ZERO;
    machine.start();
    let driver = Driver { agent: data.join("agent"), store: data.join("store"), calls: Arc::default() };
    let registry = driver.agent.join("plugins_registry");
    crate::machine::until("the directory of drivers", || registry.exists()).await;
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

fn the_driver_is_listed(machine: &Machine) {
    let node = machine.api.get("csinodes/node-1").expect("there");
    assert_eq!(node["spec"]["drivers"][0]["allocatable"]["count"], 7, "{node:#}");
    assert_eq!(node["metadata"]["ownerReferences"][0]["kind"], "Node");
    let node = &machine.api.get("nodes/node-1").expect("there")["metadata"];
    assert_eq!(node["labels"]["topology.example.com/rack"], "r1", "{node:#}");
    assert_eq!(node["annotations"]["volumes.kubernetes.io/controller-managed-attach-detach"], "true");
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

/// Volumes are unstaged after their pods are gone.
pub async fn no_volume_is_in_use(machine: &Machine) {
    let is_free = |node: Option<&Value>| {
        node?["status"]["volumesInUse"].as_array().is_none_or(Vec::is_empty).then_some(())
    };
    within(machine.api.until("nodes/node-1", "without volumes", is_free), "no volume in use").await;
}

fn reader(volume: &Value) -> Value {
    let mut container = shell(&format!("cat /v/words >/dev/termination-log || exit 3; {FOREVER}"));
    container["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/w", "subPath": "w"}]);
    json!({"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "volumes": [volume]})
}

#[test]
fn a_driver_publishes_volumes_and_unpublishes_unused_ones() {
    isolated("csi::a_driver_publishes_volumes_and_unpublishes_unused_ones", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let authority = Authority::new();
            let (mut machine, driver, mut serving) = begin(&data, &authority).await;
            the_driver_is_listed(&machine);

            // Unless the driver opts out, the volume must be attached first.
            let claimed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "claim"}});
            let first = machine.pod("first", reader(&claimed));
            machine.event("of volume v1 to be created").await;
            let name = pod_rules::attachments::name(DRIVER, "v1", "node-1");
            let status = json!({"attached": true, "attachmentMetadata": {"device": "sdb"}});
            let spec =
                json!({"attacher": DRIVER, "nodeName": "node-1", "source": {"persistentVolumeName": "pv"}});
            machine.api.put(&format!("volumeattachments/{name}"), json!({"spec": spec, "status": status}));
            machine.status(&first, "ready", is_ready).await;
            let root = driver.store.join("v1");
            host::files::set_mode(&root, 0o777).expect("changed");
            let second = machine.pod("second", reader(&claimed));
            machine.status(&second, "ready", is_ready).await;
            let mode = root.stat().expect("there").permissions().mode();
            assert_eq!(mode & 0o777, 0o777, "a second pod leaves the volume's root alone");
            assert_eq!(
                driver.calls(),
                "registered true\nstage v1 {\"device\": \"sdb\"}\npublish for first\npublish for second"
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
            no_volume_is_in_use(&machine).await;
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

const CLAIM: &str = "namespaces/default/persistentvolumeclaims/claim";

fn change(machine: &Machine, path: &str, change: impl FnOnce(&mut Value)) {
    let mut object = machine.api.get(path).expect("there");
    change(&mut object);
    machine.api.put(path, object);
}

/// Does the resizer's part of an expansion.
fn resize(machine: &Machine, size: &str) {
    change(machine, "persistentvolumes/pv", |volume| volume["spec"]["capacity"] = json!({"storage": size}));
    change(machine, CLAIM, |claim| {
        claim["status"]["allocatedResources"] = json!({"storage": size});
        claim["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        claim["status"]["conditions"] = json!([{"type": "FileSystemResizePending", "status": "True"}]);
    });
}

/// A changed annotation refreshes a pod's volumes without waiting for the next check.
fn refresh(machine: &Machine, pod: &str, value: &str) {
    change(machine, pod, |pod| pod["metadata"]["annotations"] = json!({"refresh": value}));
}

async fn claim_status(machine: &Machine, what: &str, check: impl Fn(&Value) -> bool) -> Value {
    let check = |claim: Option<&Value>| Some(claim?["status"].clone()).filter(&check);
    within(machine.api.until(CLAIM, what, check), what).await
}

/// A pod that is ready if it has the PVC's volume as a block device.
fn with_device(claim: &str) -> Value {
    let mut container = shell(FOREVER);
    container["volumeDevices"] = json!([{"name": "v", "devicePath": "/dev/volume"}]);
    let check = "test -b /dev/volume && test $(busybox stat -c %t:%T /dev/volume) = f0:9";
    container["readinessProbe"] = json!({"exec": {"command": ["sh", "-c", check]}, "periodSeconds": 1});
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
    json!({"containers": [container], "terminationGracePeriodSeconds": 1, "volumes": [volume]})
}

/// Makes the PVC a block volume of 1 GiB that needs no attachment.
fn use_block_mode(machine: &Machine, driver: &Driver) {
    std::fs::create_dir_all(&driver.store).expect("a directory");
    // A major number that is reserved for local use: no device is behind it.
    run("mknod", &[&driver.store.join("device").to_string_lossy(), "b", "240", "9"]);
    change(machine, &format!("csidrivers/{DRIVER}"), |driver| {
        driver["spec"]["attachRequired"] = json!(false)
    });
    machine.api.put("namespaces/default/secrets/grow", json!({"data": {"key": "MQ=="}}));
    change(machine, "persistentvolumes/pv", |volume| {
        volume["spec"]["volumeMode"] = json!("Block");
        volume["spec"]["csi"]["nodeExpandSecretRef"] = json!({"namespace": "default", "name": "grow"});
    });
    change(machine, CLAIM, |claim| claim["status"]["capacity"] = json!({"storage": "1Gi"}));
}

/// The test's mounts are private, as on a machine without systemd.
async fn the_mounts_of_a_driver_in_a_pod_reach_the_node(machine: &Machine, agent: &Path) {
    let mut container = shell("busybox mkdir /plugins/own && busybox mount -t tmpfs tmpfs /plugins/own");
    container["securityContext"] = json!({"privileged": true});
    container["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/plugins", "mountPropagation": "Bidirectional"}]);
    let volume = json!({"name": "v", "hostPath": {"path": "/var/lib/kubelet/plugins"}});
    let pod = machine
        .pod("driver", json!({"containers": [container], "restartPolicy": "Never", "volumes": [volume]}));
    machine.status(&pod, "done", |status| status["phase"] == "Succeeded").await;
    LinuxMounts.unmount(&agent.join("plugins/own")).expect("the node has the mount");
    machine.api.delete_pod(&pod, 1);
    machine.gone(&pod).await;
}

async fn a_local_device_reaches_its_pod(machine: &Machine, device: &Path) {
    machine.bound_claim("local", json!({"volumeMode": "Block", "local": {"path": device}}));
    let pod = machine.pod("local", with_device("local"));
    machine.status(&pod, "ready", is_ready).await;
    machine.api.delete_pod(&pod, 1);
    machine.gone(&pod).await;
    assert!(device.exists());
}

#[test]
fn block_volumes_are_published_and_expanded() {
    isolated("csi::block_volumes_are_published_and_expanded", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (mut machine, driver, _serving) = begin(&data, &Authority::new()).await;
            use_block_mode(&machine, &driver);
            let claimed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "claim"}});
            let wrong = machine.pod("wrong", reader(&claimed));
            machine.event("volume v has volumeMode Block, but is specified in volumeMounts").await;
            machine.api.delete_pod(&wrong, 1);
            machine.gone(&wrong).await;

            // An expansion that waits for a pod is completed before its containers start.
            resize(&machine, "2Gi");
            let pod = machine.pod("raw", with_device("claim"));
            machine.status(&pod, "ready", is_ready).await;
            let expanded =
                |size| format!("expand to {size} GiB, block true, paths [true, true], {{\"key\": \"1\"}}");
            assert_eq!(
                driver.calls(),
                format!("registered true\nstage v1 {{}}\npublish for raw\n{}", expanded(2))
            );
            let status = machine.api.get(CLAIM).expect("there")["status"].clone();
            assert_eq!((&status["capacity"]["storage"], &status["conditions"]), (&json!("2Gi"), &json!([])));
            assert_eq!(status.get("allocatedResourceStatuses"), None);
            machine.event("Normal FileSystemResizeSuccessful").await;

            resize(&machine, "3Gi");
            refresh(&machine, &pod, "1");
            claim_status(&machine, "expanded in use", |status| status["capacity"]["storage"] == "3Gi").await;
            resize(&machine, "5Gi");
            refresh(&machine, &pod, "2");
            let infeasible =
                |status: &Value| status["allocatedResourceStatuses"]["storage"] == "NodeResizeInfeasible";
            let status = claim_status(&machine, "infeasible", infeasible).await;
            assert_eq!(status["conditions"][1]["type"], "NodeResizeError", "{status}");
            assert_eq!(driver.calls(), format!("{}\n{}", expanded(3), expanded(5)));

            machine.stop().await;
            machine.start();
            a_local_device_reaches_its_pod(&machine, &driver.store.join("device")).await;
            the_mounts_of_a_driver_in_a_pod_reach_the_node(&machine, &driver.agent).await;
            machine.api.delete_pod(&pod, 1);
            machine.gone(&pod).await;
            let unstaging = data.join("agent/csi-unstaging");
            crate::machine::until("it is unstaged", || unstaging.read_dir().expect("there").count() == 0)
                .await;
            assert_eq!(driver.calls(), "registered true\nunpublish\nunstage v1");
            let published = data.join("agent/plugins/kubernetes.io/csi/volumeDevices/publish");
            assert_eq!(published.read_dir().expect("there").count(), 0);
            machine.end().await;
        });
    });
}

/// The volume of a pod that was deleted while the kubelet was down, and never had a sandbox, is released once the driver
/// is back.
async fn an_orphaned_volume_is_released(machine: &mut Machine, driver: &Driver, mut serving: JoinSet<()>) {
    machine.stop().await;
    serving.shutdown().await;
    let directory = driver.agent.join("pods/orphan/volumes/kubernetes.io~csi/pv");
    std::fs::create_dir_all(&directory).expect("a directory");
    let record = json!({"driverName": DRIVER, "volumeHandle": "v1", "ephemeral": false});
    std::fs::write(directory.join("vol_data.json"), record.to_string()).expect("written");
    machine.start();
    // This pod runs only after the first search for orphans.
    let later = machine.pod("later", json!({"containers": [shell("true")], "restartPolicy": "Never"}));
    machine.status(&later, "done", |status| status["phase"] == "Succeeded").await;
    machine.api.delete_pod(&later, 1);
    machine.gone(&later).await;
    driver.calls();
    let _serving = driver.start();
    crate::machine::until("the orphan is removed", || !driver.agent.join("pods/orphan").exists()).await;
    assert!(driver.calls().contains("unpublish"));
}

#[test]
fn volumes_are_republished_if_the_driver_requires_it() {
    isolated("csi::volumes_are_republished_if_the_driver_requires_it", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (mut machine, driver, serving) = begin(&data, &Authority::new()).await;
            let path = format!("csidrivers/{DRIVER}");
            change(&machine, &path, |driver| driver["spec"]["requiresRepublish"] = json!(true));
            let secret = "namespaces/default/secrets/s";
            machine.api.put(secret, json!({"data": {"words": "MQ=="}}));
            let source = json!({"driver": DRIVER, "nodePublishSecretRef": {"name": "s"}});
            let pod = machine.pod("p", reader(&json!({"name": "v", "csi": source})));
            machine.status(&pod, "ready", is_ready).await;
            let uid = machine.api.get(&pod).expect("there")["metadata"]["uid"].clone();
            let words = driver.agent.join("pods").join(uid.as_str().expect("a UID"));
            let words = words.join("volumes/kubernetes.io~csi/v/mount/words");
            let read = || std::fs::read_to_string(&words).expect("it stays mounted");
            assert_eq!(read(), "1");

            // Nothing but the kubelet's timer causes this.
            machine.api.put(secret, json!({"data": {"words": "Mg=="}}));
            crate::machine::until("the new Secret", || read() == "2").await;

            change(&machine, secret, |secret| secret["data"]["words"] = json!("/w=="));
            refresh(&machine, &pod, "1");
            machine.event("Warning FailedMount: MountVolume.SetUp failed for volume \"v\"").await;
            assert_eq!(read(), "2");
            machine.api.delete_pod(&pod, 1);
            machine.gone(&pod).await;
            an_orphaned_volume_is_released(&mut machine, &driver, serving).await;
            machine.end().await;
        });
    });
}
