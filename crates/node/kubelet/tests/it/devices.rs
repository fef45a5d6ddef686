//! Device plugin devices in containers, across kubelet restarts and health changes.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::time::Duration;

use grpc::{Connection, Service};
use kubelet::config::RuntimeKind;
use kubelet::csi::messages::PluginInfo;
use managed_runtime::containerd::additions::ContainerdAdditions;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::machine::{Machine, is_ready, restarts, until, within};
use crate::messages::{
    AllocatableResourcesResponse, Empty, GetPodResourcesRequest, GetPodResourcesResponse,
    ListPodResourcesResponse,
};
use crate::plugin::{FakePlugin, RESOURCE};
use crate::pods::{FOREVER, container_id, kill_container, pid_of, shell};
use crate::sandbox::{block_on, data_dir, isolated};

/// A container that records which device it has, if it can read it.
fn with_device(name: &str, then: &str) -> Value {
    let look = format!(
        "busybox head -c 1 /dev/thing | busybox od -An -tx1 > /thing/{name}; echo $THING >> /thing/{name}"
    );
    let mut container = shell(&format!("{look}; {then}"));
    container["name"] = json!(name);
    container["resources"] = json!({"limits": {RESOURCE: "1"}, "requests": {RESOURCE: "1"}});
    container
}

/// Waits until the node reports this device capacity and allocatable.
async fn node_has(machine: &Machine, capacity: &str, allocatable: &str) {
    let check = |node: Option<&Value>| {
        let status = &node?["status"];
        let has = status["capacity"][RESOURCE] == capacity && status["allocatable"][RESOURCE] == allocatable;
        has.then_some(())
    };
    within(machine.api.until("nodes/node-1", "the devices", check), "the node's devices").await;
}

/// Containers and their devices, from the PodResources API.
async fn reported(data: &Path) -> Vec<String> {
    let kubelet = Connection::new(&data.join("pod-resources/kubelet.sock"));
    let limit = Duration::from_secs(20);
    let all = kubelet.unary::<_, ListPodResourcesResponse>("/v1.PodResourcesLister/List", Empty {}, limit);
    let mut reported = Vec::new();
    for pod in all.await.expect("a response").pod_resources {
        let request =
            GetPodResourcesRequest { pod_name: pod.name.clone(), pod_namespace: pod.namespace.clone() };
        let one: GetPodResourcesResponse =
            kubelet.unary("/v1.PodResourcesLister/Get", request, limit).await.expect("a response");
        assert_eq!(one.pod_resources.as_ref(), Some(&pod));

        for container in pod.containers {
            let ids: Vec<_> = container.devices.iter().flat_map(|found| &found.device_ids).cloned().collect();
            reported.push(format!("{}/{} {}", pod.name, container.name, ids.join(" ")));
        }
    }
    let path = "/v1.PodResourcesLister/GetAllocatableResources";
    let usable: AllocatableResourcesResponse =
        kubelet.unary(path, Empty {}, limit).await.expect("a response");
    reported.push(format!("{} usable", usable.devices.len()));
    reported.sort();
    reported
}

/// A node with a plugin whose containers can write to the returned directory.
async fn begin(data: &Path) -> (Machine, FakePlugin, PathBuf) {
    let seen = data.join("seen");
    std::fs::create_dir(&seen).expect("a directory");
    let plugins = data.join("device-plugins");
    let mut machine = Machine::new(data);
    machine.start();
    until("the kubelet's socket", || plugins.join("kubelet.sock").exists()).await;
    let plugin = FakePlugin::start(&plugins, &seen, "a b");
    plugin.register().await;
    node_has(&machine, "2", "2").await;
    (machine, plugin, seen)
}

async fn end(machine: Machine, pods: &[&str]) {
    for path in pods {
        machine.api.delete_pod(path, 1);
        machine.gone(path).await;
    }
    machine.end().await;
}

fn read(directory: &Path, name: &str) -> String {
    std::fs::read_to_string(directory.join(name)).unwrap_or_default()
}

#[test]
fn cdi_devices_are_not_dropped_silently() {
    isolated("devices::cdi_devices_are_not_dropped_silently", || {
        block_on(async {
            // containerd 1.6 has no CDI, and the drop-in makes later versions lack it too.
            let (_guard, data) = data_dir();
            let drop_ins = data.join("agent/etc/containerd/config.toml.d");
            std::fs::create_dir_all(&drop_ins).expect("a directory");
            let without_cdi = "[plugins.\"io.containerd.grpc.v1.cri\"]\nenable_cdi = false\n";
            std::fs::write(drop_ins.join("cdi.toml"), without_cdi).expect("a drop-in");

            let mut machine = Machine::new(&data);
            machine.config.runtime_endpoint = None;
            machine.config.runtime_kind = RuntimeKind::Containerd;
            machine.config.containerd_additions =
                ContainerdAdditions::read(None, false, &data).expect("valid");
            machine.start();

            let plugins = data.join("device-plugins");
            until("the kubelet's socket", || plugins.join("kubelet.sock").exists()).await;
            let seen = data.join("seen");
            let plugin = FakePlugin::start(&plugins, &seen, "cdi-only cdi-too");
            plugin.register().await;
            node_has(&machine, "2", "2").await;

            // The plugin prefers its last device.
            let spec =
                json!({"containers": [with_device("main", FOREVER)], "terminationGracePeriodSeconds": 1});
            let both = machine.pod("both", spec.clone());
            machine.status(&both, "ready", is_ready).await;
            until("the warning", || machine.events().iter().any(|event| event.contains("CDIDevicesIgnored")))
                .await;

            let only = machine.pod("only", spec);
            let is_refused = |status: &Value| {
                let message = status["containerStatuses"][0]["state"]["waiting"]["message"].as_str();
                message.is_some_and(|message| message.contains("CDI devices"))
            };
            machine.status(&only, "refused", is_refused).await;
            end(machine, &[&both, &only]).await;
        });
    });
}

#[test]
fn containers_get_only_healthy_devices() {
    isolated("devices::containers_get_only_healthy_devices", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (machine, plugin, seen) = begin(&data).await;
            // The path that plugin manifests use, regardless of the data directory.
            let volume = json!({"name": "sockets", "hostPath": {"path": "/var/lib/kubelet/device-plugins"}});
            let mut first = with_device("first", "busybox ls /sockets > /thing/sockets");
            first["volumeMounts"] = json!([{"name": "sockets", "mountPath": "/sockets"}]);
            let has = machine.pod(
                "has",
                json!({"initContainers": [first], "containers": [with_device("main", FOREVER)], "volumes": [volume],
                    "terminationGracePeriodSeconds": 1}),
            );
            machine.status(&has, "ready", is_ready).await;
            until("both saw their device", || {
                ["first", "main"].iter().all(|name| read(&seen, name) == " 00\nb\n")
            })
            .await;
            assert_eq!(read(&seen, "sockets"), "kubelet.sock\nthing.sock\n");
            assert_eq!(plugin.calls(), ["allocate b", "allocate b", "start b", "start b"]);
            assert_eq!(reported(&data).await, ["2 usable", "has/main b"]);

            let is = |health: &'static str| {
                let reported =
                    json!([{"name": RESOURCE, "resources": [{"resourceID": "b", "health": health}]}]);
                move |status: &Value| status["containerStatuses"][0]["allocatedResourcesStatus"] == reported
            };
            machine.status(&has, "with a device that is well", is("Healthy")).await;

            plugin.set("a! b");
            node_has(&machine, "2", "1").await;
            let refused = machine.pod("refused", json!({"containers": [with_device("main", "exit 0")]}));
            let status = machine.status(&refused, "refused", |status| status["phase"] == "Failed").await;
            assert_eq!(status["reason"], "UnexpectedAdmissionError");
            let words = format!(
                "Allocate failed due to requested number of devices unavailable for {RESOURCE}. Requested: 1, \
                 Available: 0, which is unexpected"
            );
            assert_eq!(status["message"], format!("Pod was rejected: {words}"));
            let event = format!("Warning UnexpectedAdmissionError: {words}");
            until("an event says so", || machine.events().contains(&event)).await;
            plugin.set("a b!");
            machine.status(&has, "with a device that is ill", is("Unhealthy")).await;
            drop(plugin);
            node_has(&machine, "2", "0").await;
            machine.status(&has, "with an unknown device", is("Unknown")).await;
            end(machine, &[&has, &refused]).await;
        });
    });
}

#[test]
fn allocations_are_restored_before_the_plugin_registers() {
    isolated("devices::allocations_are_restored_before_the_plugin_registers", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (mut machine, plugin, seen) = begin(&data).await;
            let spec =
                json!({"containers": [with_device("main", FOREVER)], "terminationGracePeriodSeconds": 1});
            let has = machine.pod("has", spec);
            let before = machine.status(&has, "ready", is_ready).await;
            until("it saw its device", || read(&seen, "main") == " 00\nb\n").await;
            machine.stop().await;
            drop(plugin);
            let pid = pid_of(container_id(&before));
            std::fs::remove_file(seen.join("main")).expect("it was written");

            machine.start();
            node_has(&machine, "0", "0").await;
            assert_eq!(pid_of(container_id(&before)), pid, "the same process as before");
            kill_container(&before);
            machine.status(&has, "healed", |status| is_ready(status) && restarts(status) == 1).await;
            until("it has its device again", || read(&seen, "main") == " 00\nb\n").await;

            // A new pod waits for the plugin.
            let spec = json!({"containers": [with_device("late", "exit 0")], "restartPolicy": "Never"});
            let late = machine.pod("late", spec);
            let plugin = FakePlugin::start(&data.join("device-plugins"), &seen, "a b");
            plugin.register().await;
            machine.status(&late, "over", |status| status["phase"] == "Succeeded").await;
            assert_eq!(read(&seen, "late"), " 00\na\n", "the unallocated one");
            assert_eq!(plugin.calls(), ["allocate a", "start a"]);
            end(machine, &[&has, &late]).await;
        });
    });
}

#[test]
fn a_plugin_registers_through_the_plugin_watcher() {
    isolated("devices::a_plugin_registers_through_the_plugin_watcher", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let registry = data.join("agent/plugins_registry");
            let own = data.join("agent/plugins");
            until("the directory of registrations", || registry.exists()).await;
            let plugin = FakePlugin::start(&own, &data, "a b");
            let info = PluginInfo {
                r#type: "DevicePlugin".to_owned(),
                name: RESOURCE.to_owned(),
                endpoint: "/var/lib/kubelet/plugins/thing.sock".to_owned(),
                supported_versions: vec!["v1beta1".to_owned()],
            };
            let registrar = Service::default()
                .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| ready(Ok(info.clone())))
                .unary("/pluginregistration.Registration/NotifyRegistrationStatus", |Empty {}| {
                    ready(Ok(Empty {}))
                });
            let mut serving = JoinSet::new();
            serving.spawn(grpc::serve(
                UnixListener::bind(registry.join("thing.sock")).expect("a socket"),
                registrar,
            ));
            node_has(&machine, "2", "2").await;

            // Unlike with `Register`, the plugin does nothing to be found again.
            machine.stop().await;
            plugin.set("a b c");
            machine.start();
            node_has(&machine, "3", "3").await;
            std::fs::remove_file(registry.join("thing.sock")).expect("removed");
            node_has(&machine, "3", "0").await;
            machine.end().await;
        });
    });
}

#[test]
fn the_device_of_a_force_deleted_pod_is_free_for_its_successor() {
    isolated("devices::the_device_of_a_force_deleted_pod_is_free_for_its_successor", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (machine, plugin, _) = begin(&data).await;
            plugin.set("a");
            node_has(&machine, "1", "1").await;
            let spec =
                json!({"containers": [with_device("main", FOREVER)], "terminationGracePeriodSeconds": 1});
            let old = machine.pod("old", spec.clone());
            machine.status(&old, "ready", is_ready).await;
            machine.api.delete_pod(&old, 0);
            let new = machine.pod("new", spec);
            machine.status(&new, "ready", is_ready).await;
            machine.api.delete_pod(&new, 1);
            let pods = data.join("agent/pods");
            until("both are cleaned up", || std::fs::read_dir(&pods).is_ok_and(|pods| pods.count() == 0))
                .await;
            machine.end().await;
        });
    });
}
