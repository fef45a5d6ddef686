//! A CSI driver whose calls are slow or fail.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::Path;
use std::sync::{Arc, Mutex};

use grpc::{Service, Status};
use host::mount::{LinuxMounts, Mounts};
use kubelet::csi::messages::*;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::csi::no_volume_is_in_use;
use crate::machine::{Machine, is_ready, until, within};
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, data_dir, isolated};

const DRIVER: &str = "scripted.example.com";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A final error.
    Refuses,
    /// The call does not return until the fault is lifted.
    Hangs,
}

#[derive(Clone, Default)]
struct Driver {
    /// By the name of the call.
    faults: watch::Sender<BTreeMap<&'static str, Fault>>,
    calls: Arc<Mutex<Vec<&'static str>>>,
}

impl Driver {
    fn set_fault(&self, call: &'static str, fault: Fault) {
        self.faults.send_replace([(call, fault)].into());
    }

    fn lift_faults(&self) {
        self.faults.send_replace(BTreeMap::new());
    }

    /// The calls that have begun, without retries.
    fn calls(&self) -> String {
        let mut calls = self.calls.lock().expect("a lock").clone();
        calls.dedup();
        calls.join(" ")
    }

    fn clear_calls(&self) {
        self.calls.lock().expect("a lock").clear();
    }

    async fn respond(self, call: &'static str) -> Result<Empty, Status> {
        self.calls.lock().expect("a lock").push(call);
        let mut faults = self.faults.subscribe();
        let faults =
            faults.wait_for(|faults| faults.get(call) != Some(&Fault::Hangs)).await.expect("it lives");
        if faults.contains_key(call) { Err(Status::invalid_argument("refused")) } else { Ok(Empty {}) }
    }

    /// An inline volume is mounted before the fault takes effect.
    fn publish(
        &self,
        request: &NodePublishVolumeRequest,
    ) -> impl Future<Output = Result<Empty, Status>> + use<> {
        let target = Path::new(&request.target_path);
        if request.staging_target_path.is_empty() && !target.exists() {
            std::fs::create_dir(target).and_then(|()| LinuxMounts.tmpfs(target, None)).expect("mounted");
        }
        self.clone().respond("publish")
    }

    fn serve(&self, socket: &Path) -> JoinSet<()> {
        let stages = NodeServiceCapability { rpc: Some(Rpc { r#type: STAGE_UNSTAGE_VOLUME }) };
        let info = PluginInfo {
            r#type: CSI_PLUGIN.to_owned(),
            name: DRIVER.to_owned(),
            endpoint: socket.to_string_lossy().into_owned(),
            supported_versions: vec!["1.0.0".to_owned()],
        };
        let publisher = self.clone();
        let mut service = Service::default()
            .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| ready(Ok(info.clone())))
            .unary("/pluginregistration.Registration/NotifyRegistrationStatus", |Empty {}| {
                ready(Ok(Empty {}))
            })
            .unary("/csi.v1.Node/NodeGetInfo", |Empty {}| ready(Ok(NodeGetInfoResponse::default())))
            .unary("/csi.v1.Node/NodeGetCapabilities", move |Empty {}| {
                ready(Ok(NodeGetCapabilitiesResponse { capabilities: vec![stages] }))
            })
            .unary("/csi.v1.Node/NodePublishVolume", move |request| publisher.publish(&request));
        for (method, call) in [
            ("/csi.v1.Node/NodeStageVolume", "stage"),
            ("/csi.v1.Node/NodeUnpublishVolume", "unpublish"),
            ("/csi.v1.Node/NodeUnstageVolume", "unstage"),
        ] {
            let driver = self.clone();
            service = service.unary(method, move |Empty {}| driver.clone().respond(call));
        }
        let mut serving = JoinSet::new();
        serving.spawn(grpc::serve(UnixListener::bind(socket).expect("a socket"), service));
        serving
    }
}

fn pod_with(machine: &Machine, name: &str, mut volume: Value) -> String {
    volume["name"] = json!("v");
    let mut container = shell(FOREVER);
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    machine.pod(
        name,
        json!({"containers": [container], "terminationGracePeriodSeconds": 1, "volumes": [volume]}),
    )
}

fn pod_with_claim(machine: &Machine, name: &str) -> String {
    pod_with(machine, name, json!({"persistentVolumeClaim": {"claimName": "disk"}}))
}

async fn delete(machine: &Machine, pod: &str) {
    machine.api.delete_pod(pod, 1);
    machine.gone(pod).await;
}

async fn refused_staging_is_not_undone(machine: &Machine, driver: &Driver) {
    driver.set_fault("stage", Fault::Refuses);
    let pod = pod_with_claim(machine, "refused");
    machine
        .event("MountVolume.MountDevice failed for volume \"disk\" : rpc error: code = InvalidArgument")
        .await;
    delete(machine, &pod).await;
    no_volume_is_in_use(machine).await;
    assert_eq!(driver.calls(), "stage");
}

async fn unpublishing_waits_for_publishing(machine: &Machine, driver: &Driver) {
    driver.set_fault("publish", Fault::Hangs);
    let pod = pod_with_claim(machine, "slow");
    until("the call", || driver.calls() == "stage publish").await;
    machine.api.delete_pod(&pod, 1);
    // A whole life of another pod gives a wrong teardown the time to happen.
    let other = machine.pod("other", json!({"containers": [shell("true")], "restartPolicy": "Never"}));
    machine.status(&other, "done", |status| status["phase"] == "Succeeded").await;
    delete(machine, &other).await;
    assert_eq!(driver.calls(), "stage publish");
    driver.lift_faults();
    machine.gone(&pod).await;
    until("the teardown", || driver.calls() == "stage publish unpublish unstage").await;
}

async fn a_mount_does_not_prove_publication(machine: &Machine, driver: &Driver) {
    driver.set_fault("publish", Fault::Refuses);
    let pod = pod_with(machine, "inline", json!({"csi": {"driver": DRIVER}}));
    until("a retry", || driver.calls.lock().expect("a lock").len() > 1).await;
    driver.lift_faults();
    machine.status(&pod, "ready", is_ready).await;
    delete(machine, &pod).await;
    assert_eq!(driver.calls(), "publish unpublish");
}

async fn a_slow_volume_does_not_delay_the_next(machine: &Machine, driver: &Driver) {
    driver.set_fault("publish", Fault::Hangs);
    let mut container = shell(FOREVER);
    container["volumeMounts"] = json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]);
    let volumes = ["a", "b"].map(|name| json!({"name": name, "csi": {"driver": DRIVER}}));
    let spec = json!({"containers": [container], "terminationGracePeriodSeconds": 1, "volumes": volumes});
    let pod = machine.pod("two", spec);
    until("both calls", || driver.calls.lock().expect("a lock").len() == 2).await;
    driver.lift_faults();
    machine.status(&pod, "ready", is_ready).await;
    delete(machine, &pod).await;
}

async fn a_volume_without_attachment_is_not_reported_in_use(machine: &Machine) {
    let pod = pod_with_claim(machine, "unattached");
    machine.status(&pod, "ready", is_ready).await;
    no_volume_is_in_use(machine).await;
    delete(machine, &pod).await;
}

async fn failed_unstaging_holds_the_volume_and_no_pod(machine: &mut Machine, driver: &Driver) {
    machine.api.put(&format!("csidrivers/{DRIVER}"), json!({"spec": {"attachRequired": true}}));
    let name = pod_rules::attachments::name(DRIVER, "1", "node-1");
    let spec = json!({"attacher": DRIVER, "nodeName": "node-1", "source": {"persistentVolumeName": "disk"}});
    machine
        .api
        .put(&format!("volumeattachments/{name}"), json!({"spec": spec, "status": {"attached": true}}));
    driver.set_fault("unstage", Fault::Refuses);
    let mut expected = Vec::new();
    for name in ["first", "second"] {
        let pod = pod_with_claim(machine, name);
        machine.status(&pod, "ready", is_ready).await;
        delete(machine, &pod).await;
        expected.push("stage publish unpublish unstage");
        until("the calls", || driver.calls() == expected.join(" ")).await;
    }
    let node = machine.api.get("nodes/node-1").expect("there");
    assert_eq!(node["status"]["volumesInUse"], json!([format!("kubernetes.io/csi/{DRIVER}^1")]));

    machine.stop().await;
    driver.clear_calls();
    driver.lift_faults();
    machine.start();
    no_volume_is_in_use(machine).await;
    assert_eq!(driver.calls(), "unstage");
}

#[test]
fn slow_and_failing_calls_leak_no_volume_and_hold_no_pod() {
    isolated("csi_failures::slow_and_failing_calls_leak_no_volume_and_hold_no_pod", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let exists = machine.api.until("csinodes/node-1", "there", |node| node.map(drop));
            within(exists, "a CSINode before any driver").await;

            let registry = data.join("agent/plugins_registry");
            until("the directory of drivers", || registry.exists()).await;
            let driver = Driver::default();
            let _serving = driver.serve(&registry.join("scripted.sock"));
            let spec = json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent", "Ephemeral"]});
            machine.api.put(&format!("csidrivers/{DRIVER}"), json!({"spec": spec}));
            machine.bound_claim("disk", json!({"csi": {"driver": DRIVER, "volumeHandle": "1"}}));
            machine.node_ready(true).await;

            refused_staging_is_not_undone(&machine, &driver).await;
            driver.clear_calls();
            unpublishing_waits_for_publishing(&machine, &driver).await;
            driver.clear_calls();
            a_mount_does_not_prove_publication(&machine, &driver).await;
            driver.clear_calls();
            a_slow_volume_does_not_delay_the_next(&machine, &driver).await;
            driver.clear_calls();
            a_volume_without_attachment_is_not_reported_in_use(&machine).await;
            until("unstaging", || driver.calls().ends_with("unstage")).await;
            driver.clear_calls();
            failed_unstaging_holds_the_volume_and_no_pod(&mut machine, &driver).await;
            machine.end().await;
        });
    });
}
