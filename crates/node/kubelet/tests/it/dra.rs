//! A DRA driver that registers through its socket, and a container that gets the driver's CDI device from containerd.

use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use grpc::Service;
use kubelet::csi::messages::{Empty, PluginInfo, RegistrationStatus};
use kubelet::dra::messages::*;
use serde_json::json;
use tokio::net::UnixListener;

use crate::isolation::{exec, newer_machine};
use crate::machine::until;
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, data_dir, isolated};

const DRIVER: &str = "gpu.example.com";
const CDI_SPEC: &str = r#"{"cdiVersion": "0.5.0", "kind": "example.com/gpu",
  "devices": [{"name": "gpu-0", "containerEdits": {"env": ["GPU=gpu-0"]}}]}"#;

/// Starts the driver. The flag says whether its claim is prepared.
fn start_driver(socket: &Path) -> Arc<AtomicBool> {
    let prepared = Arc::new(AtomicBool::new(false));
    let on_prepare = prepared.clone();
    let on_unprepare = prepared.clone();
    let info = PluginInfo {
        r#type: DRA_PLUGIN.to_owned(),
        name: DRIVER.to_owned(),
        endpoint: String::new(),
        supported_versions: vec!["v1.DRAPlugin".to_owned()],
    };
    let prepare = move |request: ClaimsRequest| {
        on_prepare.store(true, Ordering::SeqCst);
        let device = Device { cdi_device_ids: vec!["example.com/gpu=gpu-0".to_owned()], ..Device::default() };
        let result = NodePrepareResourceResponse { devices: vec![device], error: String::new() };
        ready(Ok(NodePrepareResourcesResponse { claims: [(request.claims[0].uid.clone(), result)].into() }))
    };
    let unprepare = move |request: ClaimsRequest| {
        on_unprepare.store(false, Ordering::SeqCst);
        let result = NodeUnprepareResourceResponse::default();
        ready(Ok(NodeUnprepareResourcesResponse { claims: [(request.claims[0].uid.clone(), result)].into() }))
    };
    let service = Service::default()
        .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| ready(Ok(info.clone())))
        .unary("/pluginregistration.Registration/NotifyRegistrationStatus", |_: RegistrationStatus| {
            ready(Ok(Empty {}))
        })
        .unary("/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources", prepare)
        .unary("/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources", unprepare);
    #[expect(clippy::disallowed_methods, reason = "the driver ends with the test's runtime")]
    tokio::spawn(grpc::serve(UnixListener::bind(socket).expect("a socket"), service));
    prepared
}

#[test]
fn a_container_gets_its_cdi_device_and_the_next_kubelet_unprepares_it() {
    isolated("dra::a_container_gets_its_cdi_device_and_the_next_kubelet_unprepares_it", || {
        block_on(async {
            let (_guard, data) = data_dir();
            std::fs::create_dir_all("/run/cdi").expect("a directory");
            std::fs::write("/run/cdi/gpu.json", CDI_SPEC).expect("a CDI spec");
            let mut machine = newer_machine(&data);
            machine.start();
            machine.node_ready(true).await;

            let results = json!([{"request": "r", "driver": DRIVER, "pool": "p", "device": "gpu-0"}]);
            let consumer = json!({"resource": "pods", "name": "p", "uid": "pod-uid"});
            let status = json!({"allocation": {"devices": {"results": results}}, "reservedFor": [consumer]});
            machine.api.put("namespaces/default/resourceclaims/c", json!({"status": status}));
            let mut container = shell(FOREVER);
            container["resources"] = json!({"claims": [{"name": "gpu"}]});
            let spec = json!({"nodeName": "node-1", "containers": [container], "terminationGracePeriodSeconds": 1,
                "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]});
            let path = "namespaces/default/pods/p";
            machine.api.put(path, json!({"metadata": {"uid": "pod-uid", "generation": 1}, "spec": spec}));
            let is_reported = |event: &String| event.contains("FailedPrepareDynamicResources");
            until("the missing driver is reported", || machine.events().iter().any(is_reported)).await;

            let prepared = start_driver(&data.join("agent/plugins_registry/g.sock"));
            assert_eq!(exec(&machine, path, "echo $GPU").await, "gpu-0");
            machine.stop().await;
            assert!(prepared.load(Ordering::SeqCst));
            machine.api.delete_pod(path, 1);
            machine.start();
            machine.gone(path).await;
            assert!(!prepared.load(Ordering::SeqCst));
            machine.end().await;
        });
    });
}
