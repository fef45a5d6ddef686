//! The endpoints of the `kubernetes` Service while several servers on one store start and stop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::catalog::Catalog;
use apiserver::proxy::NoKubelets;
use apiserver::types::{Gate, Lookup};
use apiserver::{ApiServer, Config, Dependencies};
use serde_json::{Value, json};
use store::simdisk::SimDisk;
use store::{EmbeddedStore, Options};
use tokio::time::{Instant, timeout};

use crate::fixture::{OpenGate, read, request, tester};

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

pub async fn server(store: &Arc<EmbeddedStore>, last: u8) -> Arc<ApiServer> {
    server_with(store, last, Config::default()).await
}

pub async fn server_with(store: &Arc<EmbeddedStore>, last: u8, config: Config) -> Arc<ApiServer> {
    server_on(store.clone(), last, config).await
}

pub async fn server_on(store: Arc<dyn store::Store>, last: u8, config: Config) -> Arc<ApiServer> {
    let config = Config { advertise_address: IpAddr::from([192, 0, 2, last]), shared_store: true, ..config };
    let dependencies = Dependencies {
        store,
        catalog: Catalog::built_in(),
        clock: Clock::system(),
        entropy: Entropy::seeded(u64::from(last)),
        kubelets: Arc::new(NoKubelets),
    };
    let gate = |_: Arc<dyn Lookup>| Arc::new(OpenGate) as Arc<dyn Gate>;
    ApiServer::start(config, dependencies, gate).await.expect("a server")
}

pub async fn call(server: &Arc<ApiServer>, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
    let (parts, body) = request(method, path, body).into_parts();
    read(server.call(tester(), http::Request::from_parts(parts, body.into())).await).await
}

/// The addresses in both the Endpoints and the EndpointSlice; `None` while they disagree.
async fn places(server: &Arc<ApiServer>) -> Vec<String> {
    let (_, endpoints) = call(server, "GET", ENDPOINTS, None).await;
    let (_, slice) = call(server, "GET", SLICE, None).await;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let old: Vec<String> =
        list(&endpoints["subsets"][0]["addresses"]).iter().map(|address| text(&address["ip"])).collect();
    let new: Vec<String> =
        list(&slice["endpoints"]).iter().map(|endpoint| text(&endpoint["addresses"][0])).collect();
    if old == new { old } else { Vec::new() }
}

/// Waits until the Service has exactly these addresses, and returns how long that took.
async fn lead_to(server: &Arc<ApiServer>, wanted: &[&str]) -> Duration {
    let begin = Instant::now();
    let reached = timeout(Duration::from_secs(120), async {
        while places(server).await != wanted {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    if reached.await.is_err() {
        panic!("{:?} instead of {wanted:?}", places(server).await);
    }
    begin.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_kubernetes_service_lists_the_running_servers() {
    let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
    let store = Arc::new(store);
    let a = server(&store, 1).await;
    let b = server(&store, 2).await;
    lead_to(&a, &["192.0.2.1", "192.0.2.2"]).await;
    let own = format!("{LEASES}/apiserver-192.0.2.1");
    let first = call(&a, "GET", &own, None).await.1;

    // A server that creates its Lease and never renews it.
    let lease = json!({
        "metadata": {"name": "apiserver-192.0.2.3", "labels": {"apiserver.kubernetes.io/identity": "kube-apiserver"}},
        "spec": {"holderIdentity": "192.0.2.3", "leaseDurationSeconds": 15},
    });
    assert_eq!(call(&b, "POST", LEASES, Some(&lease)).await.0, 201);
    let begin = Instant::now();
    lead_to(&a, &["192.0.2.1", "192.0.2.2", "192.0.2.3"]).await;

    // Modified or deleted endpoints are restored.
    let nowhere = json!({"metadata": {"name": "kubernetes"}});
    assert_eq!(call(&b, "PUT", ENDPOINTS, Some(&nowhere)).await.0, 200);
    assert_eq!(call(&b, "DELETE", SLICE, None).await.0, 200);
    lead_to(&b, &["192.0.2.1", "192.0.2.2", "192.0.2.3"]).await;

    lead_to(&a, &["192.0.2.1", "192.0.2.2"]).await;
    assert!(begin.elapsed() >= Duration::from_secs(14), "{:?}", begin.elapsed());
    assert_eq!(call(&a, "GET", &format!("{LEASES}/apiserver-192.0.2.3"), None).await.0, 404);
    let renewed = call(&a, "GET", &own, None).await.1;
    assert_eq!(
        renewed["metadata"]["uid"], first["metadata"]["uid"],
        "a live server's Lease is never deleted"
    );
    assert_ne!(renewed["spec"]["renewTime"], first["spec"]["renewTime"]);

    // A server that stops gracefully is removed at once.
    b.stop().await;
    let took = lead_to(&a, &["192.0.2.1"]).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
    // The last server leaves its address in place.
    a.stop().await;
    let again = server(&store, 2).await;
    lead_to(&again, &["192.0.2.2"]).await;
    again.stop().await;
}
