//! Claims that a driver on a real socket prepares and unprepares.

use std::future::ready;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use api_machinery::clock::Clock;
use offload::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;

use super::messages::*;
use super::plugins::Plugin;
use super::*;
use crate::fake_api::FakeApi;

const DRIVER: &str = "gpu.example.com";
const V1: [&str; 3] = [
    "v1.DRAPlugin",
    "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
    "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
];
const V1BETA1: [&str; 3] = [
    "v1beta1.DRAPlugin",
    "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
    "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
];

#[derive(Default)]
struct Driver {
    calls: Mutex<Vec<String>>,
    fails: AtomicBool,
}

impl Driver {
    /// Records a call, and returns the claim's UID and the error for it.
    fn called(&self, method: &str, request: &ClaimsRequest) -> (String, String) {
        let uid = request.claims[0].uid.clone();
        self.calls.lock().push(format!("{method} {uid}"));
        (uid, if self.fails.load(Ordering::SeqCst) { "broken".to_owned() } else { String::new() })
    }
}

struct TestNode {
    directory: tempfile::TempDir,
    api: FakeApi,
    driver: Arc<Driver>,
}

impl TestNode {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), api: FakeApi::default(), driver: Arc::default() }
    }

    /// A manager as after a kubelet restart.
    fn manager(&self) -> Arc<DraManager> {
        DraManager::new(self.api.context(Clock::system()), &Config::new("n", self.directory.path()))
    }

    /// Serves the driver. Each claim gets a device for the request `a`, one for `b/sub`, and one for all requests.
    fn serve(&self, [name, prepare, unprepare]: [&'static str; 3]) -> PathBuf {
        let preparing = self.driver.clone();
        let unpreparing = self.driver.clone();
        let service = grpc::Service::default()
            .unary(prepare, move |request: ClaimsRequest| {
                let (uid, error) = preparing.called("prepare", &request);
                let device = |(name, request): (&str, Option<&str>)| Device {
                    request_names: request.into_iter().map(str::to_owned).collect(),
                    pool_name: "p".to_owned(),
                    device_name: name.to_owned(),
                    cdi_device_ids: vec![format!("x/gpu={name}")],
                };
                let devices = [("a", Some("a")), ("b", Some("b/sub")), ("all", None)].map(device).into();
                ready(Ok(NodePrepareResourcesResponse {
                    claims: [(uid, NodePrepareResourceResponse { devices, error })].into(),
                }))
            })
            .unary(unprepare, move |request: ClaimsRequest| {
                let (uid, error) = unpreparing.called("unprepare", &request);
                ready(Ok(NodeUnprepareResourcesResponse {
                    claims: [(uid, NodeUnprepareResourceResponse { error })].into(),
                }))
            });
        let socket = self.directory.path().join(name);
        #[expect(clippy::disallowed_methods, reason = "the driver ends with the test's runtime")]
        tokio::spawn(grpc::serve(UnixListener::bind(&socket).unwrap(), service));
        socket
    }

    fn register(&self, manager: &DraManager, version: [&'static str; 3]) -> Arc<Plugin> {
        let existing = Some(self.directory.path().join(version[0])).filter(|socket| socket.exists());
        let socket = existing.unwrap_or_else(|| self.serve(version));
        manager.plugins.register(DRIVER, &socket, &[version[0].to_owned()]).unwrap()
    }

    /// A claim that has the device `d` and is reserved for these pods.
    fn claim(&self, name: &str, uid: &str, pods: &[&str]) {
        let consumers: Vec<Value> =
            pods.iter().map(|pod| json!({"resource": "pods", "name": pod, "uid": pod})).collect();
        let results = json!([{"request": "a", "driver": DRIVER, "pool": "p", "device": "d"}]);
        let status = json!({"allocation": {"devices": {"results": results}}, "reservedFor": consumers});
        self.api.put(
            &format!("namespaces/ns/resourceclaims/{name}"),
            json!({"metadata": {"uid": uid}, "status": status}),
        );
    }

    fn calls(&self) -> String {
        std::mem::take(&mut *self.driver.calls.lock()).join(", ")
    }

    fn set_failing(&self, fails: bool) {
        self.driver.fails.store(fails, Ordering::SeqCst);
    }
}

fn pod(name: &str, claim: &str) -> Pod {
    let spec = json!({"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimName": claim}]});
    serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}))
        .unwrap()
}

async fn devices(manager: &DraManager, pod: &Pod, claims: Value) -> String {
    let container = serde_json::from_value(json!({"name": "c", "resources": {"claims": claims}})).unwrap();
    manager.cdi_devices(pod, &container).await.unwrap().join(" ")
}

#[tokio::test]
async fn a_container_gets_the_devices_of_its_extended_resources() {
    let node = TestNode::new();
    let manager = node.manager();
    let _plugin = node.register(&manager, V1);
    let mapping = json!({"containerName": "c", "resourceName": "example.com/gpu", "requestName": "a"});
    let status =
        json!({"extendedResourceClaimStatus": {"resourceClaimName": "x", "requestMappings": [mapping]}});
    let pod = Pod { spec: None, status: serde_json::from_value(status).unwrap(), ..pod("p", "") };

    node.claim("x", "u1", &["p"]);
    let error = manager.prepare(&pod).await.unwrap_err();
    assert!(error.to_string().contains("pod is not owner"), "{error}");

    let path = "namespaces/ns/resourceclaims/x";
    let mut claim = node.api.get(path).unwrap();
    claim["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true}]);
    node.api.put(path, claim);
    assert_eq!(devices(&manager, &pod, json!([])).await, "x/gpu=a x/gpu=all");

    // The PodResources API reports these.
    let container = |name: &str| Container { name: name.to_owned(), ..Container::default() };
    let reported = manager.resources(&pod, &container("c")).unwrap();
    assert_eq!(reported[0].claim_name, "x");
    assert_eq!(reported[0].claim_resources[0].driver_name, DRIVER);
    assert_eq!(manager.resources(&pod, &container("other")).unwrap(), []);
}

#[tokio::test]
async fn a_shared_claim_is_prepared_once_and_unprepared_after_its_last_pod_even_across_a_restart() {
    for version in [V1, V1BETA1] {
        let node = TestNode::new();
        let manager = node.manager();
        let _plugin = node.register(&manager, version);
        node.claim("c", "u1", &["one", "two"]);
        let one = pod("one", "c");
        let two = pod("two", "c");
        let results = tokio::join!(manager.prepare(&one), manager.prepare(&two));
        assert!(matches!(results, (Ok(()), Ok(()))), "{results:?}");
        assert_eq!(node.calls(), "prepare u1");

        node.api.set_away(true);
        let manager = node.manager();
        assert_eq!(devices(&manager, &one, json!([])).await, "");
        assert_eq!(devices(&manager, &one, json!([{"name": "gpu"}])).await, "x/gpu=a x/gpu=b x/gpu=all");
        assert_eq!(
            devices(&manager, &one, json!([{"name": "gpu", "request": "b"}])).await,
            "x/gpu=b x/gpu=all"
        );
        let _plugin = node.register(&manager, version);
        manager.prepare(&two).await.unwrap();
        assert_eq!(node.calls(), "prepare u1", "a new sandbox may follow a reboot");
        manager.unprepare("one").await.unwrap();
        assert_eq!(node.calls(), "");
        manager.unprepare("two").await.unwrap();
        node.manager().unprepare("two").await.unwrap();
        assert_eq!(node.calls(), "unprepare u1");
    }
}

#[tokio::test]
async fn a_pod_needs_a_reservation_and_a_working_driver() {
    let node = TestNode::new();
    let manager = node.manager();
    let pod = pod("one", "c");
    let refused = async |text: &str| {
        let error = manager.prepare(&pod).await.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    };
    refused("fetch ResourceClaim c").await;
    node.claim("c", "u1", &["other"]);
    refused("pod one (one) is not allowed to use ResourceClaim c (u1)").await;
    node.claim("c", "u1", &["one"]);
    refused("DRA driver gpu.example.com is not registered").await;
    manager.unprepare("one").await.expect("a pod whose driver never ran can be deleted");
    assert!(manager.plugins.register(DRIVER, node.directory.path(), &["v1alpha4.Node".to_owned()]).is_err());
    let _old = node.register(&manager, V1);
    let _unreachable =
        manager.plugins.register(DRIVER, &node.directory.path().join("none"), &[V1[0].to_owned()]);
    node.set_failing(true);
    refused("NodePrepareResources failed for ResourceClaim c: broken").await;
    node.set_failing(false);
    manager.unprepare("one").await.unwrap();
    assert_eq!(node.calls(), "prepare u1, unprepare u1", "a failed call may have prepared something");
}

#[tokio::test]
async fn a_claim_that_is_not_unprepared_blocks_its_name_and_its_devices() {
    let node = TestNode::new();
    let manager = node.manager();
    let _plugin = node.register(&manager, V1);
    node.claim("c", "u1", &["old"]);
    manager.prepare(&pod("old", "c")).await.unwrap();
    node.set_failing(true);
    manager.unprepare("old").await.unwrap_err();
    let mut status = PodStatus { phase: Some("Succeeded".to_owned()), ..PodStatus::default() };
    manager.delay_terminal_phase(&pod("old", "c"), &mut status);
    assert_eq!(status.phase, None, "the pod has not finished while its claim is prepared");
    node.claim("c", "u2", &["new"]);
    node.claim("d", "u3", &["new"]);
    let error = manager.prepare(&pod("new", "c")).await.unwrap_err().to_string();
    assert!(
        error.contains("old ResourceClaim with same name c and different UID u1 still exists"),
        "{error}"
    );
    let error = manager.prepare(&pod("new", "d")).await.unwrap_err().to_string();
    assert_eq!(error, "device gpu.example.com/p/d is still prepared for another ResourceClaim");

    // The next kubelet finishes the job when the driver registers, although the pod is gone.
    node.set_failing(false);
    node.calls();
    let manager = node.manager();
    manager.start();
    let _plugin = node.register(&manager, V1);
    while !manager.claim_keys(|_| true).is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    manager.prepare(&pod("new", "c")).await.unwrap();
    assert_eq!(node.calls(), "unprepare u1, prepare u2");
}

#[tokio::test]
async fn a_damaged_checkpoint_is_reported_and_kept() {
    let node = TestNode::new();
    let file = node.directory.path().join("agent/resource-claims/u0.json");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(&file, "{").unwrap();
    node.claim("c", "u1", &["one"]);
    let manager = node.manager();
    let _plugin = node.register(&manager, V1);
    let error = manager.prepare(&pod("one", "c")).await.unwrap_err().to_string();
    assert!(error.contains("u0.json") && file.exists(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_slices_of_a_driver_that_stays_away_are_deleted() {
    let node = TestNode::new();
    for (name, driver, on) in
        [("live", DRIVER, "n"), ("stale", "old.example.com", "n"), ("foreign", DRIVER, "m")]
    {
        let spec = json!({"driver": driver, "nodeName": on, "pool": {"name": on, "generation": 1, "resourceSliceCount": 1}});
        node.api.put(&format!("resourceslices/{name}"), json!({"spec": spec}));
    }
    let after = async |seconds: u64| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let slices = node.api.under("resourceslices/");
        slices.iter().map(|slice| slice["metadata"]["name"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    let manager = node.manager();
    manager.start();
    let plugin = node.register(&manager, V1);
    assert_eq!(after(25).await, "foreign live stale");
    assert_eq!(after(60).await, "foreign live");
    drop(plugin);
    assert_eq!(after(25).await, "foreign live");
    let _replacement = node.register(&manager, V1);
    assert_eq!(after(120).await, "foreign live");
    // As if it was killed: it is still registered, but does not accept connections.
    std::fs::remove_file(node.directory.path().join(V1[0])).unwrap();
    assert_eq!(after(60).await, "foreign");
}

#[tokio::test]
async fn a_drivers_health_reports_reach_the_status_until_its_stream_ends() {
    let node = TestNode::new();
    let manager = node.manager();
    let _preparing = node.register(&manager, V1);
    node.claim("c", "u1", &["one"]);
    let mut pod = pod("one", "c");
    let containers = json!([{"name": "c", "resources": {"claims": [{"name": "gpu", "request": "a"}]}}]);
    pod.spec.as_mut().unwrap().containers = serde_json::from_value(containers).unwrap();
    manager.prepare(&pod).await.unwrap();

    let (reports, stream) = futures::channel::mpsc::unbounded();
    let stream = Mutex::new(Some(stream));
    let service = grpc::Service::default()
        .stream("/v1.DRAResourceHealth/NodeWatchResources", move |(): ()| {
            stream.lock().take().expect("one call")
        });
    let socket = node.directory.path().join("health");
    let plugin = manager
        .plugins
        .register(DRIVER, &socket, &[V1[0], "v1.DRAResourceHealth"].map(str::to_owned))
        .unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(grpc::serve(UnixListener::bind(&socket).unwrap(), service));
    tasks.spawn(async move { plugin.watch_health().await });

    let mut updates = manager.plugins.health_updates();
    let mut status = serde_json::from_value(json!({"containerStatuses": [{"name": "c"}]})).unwrap();
    let mut expect_next = async |first: Value| {
        updates.changed().await.unwrap();
        manager.set_health_status(&pod, &mut status);
        let devices = [first, json!({"resourceID": "x/gpu=all", "health": "Unknown"})];
        let expected = json!([{"name": "claim:gpu/a", "resources": devices}]);
        assert_eq!(json!(status)["containerStatuses"][0]["allocatedResourcesStatus"], expected);
    };

    let device = Some(DeviceIdentifier { pool_name: "p".to_owned(), device_name: "a".to_owned() });
    let report = DeviceHealth {
        device,
        health: UNHEALTHY,
        health_check_timeout_seconds: i64::MAX,
        message: "hot".to_owned(),
    };
    reports.unbounded_send(Ok(NodeWatchResourcesResponse { devices: vec![report] })).unwrap();
    expect_next(json!({"resourceID": "x/gpu=a", "health": "Unhealthy", "message": "hot"})).await;
    drop(reports);
    expect_next(json!({"resourceID": "x/gpu=a", "health": "Unknown"})).await;
}
