//! The computed resources: node and pod metrics, and component statuses.

use std::sync::{Arc, Mutex};

use apiserver::Config;
use apiserver::egress::Egress;
use apiserver::exchange::Exchanged;
use apiserver::proxy::{KubeletAddress, KubeletError, Kubelets};
use apiserver::types::RequestBody;
use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use store::simdisk::SimDisk;

use crate::fixture::{Fixture, request};

const NODES: &str = "/apis/metrics.k8s.io/v1beta1/nodes";
const PODS: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods";

/// Fake kubelets that each report one pod and record their requests. That of node `b` is down.
#[derive(Default)]
struct FakeKubelets {
    requested: Mutex<Vec<String>>,
    uid: Mutex<String>,
}

#[async_trait]
impl Kubelets for FakeKubelets {
    async fn send(
        &self,
        _: &dyn Egress,
        kubelet: &KubeletAddress,
        request: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError> {
        self.requested.lock().expect("notes").push(format!("{} {}", kubelet.node, request.uri().path()));
        if kubelet.node == "b" {
            return Err(KubeletError("away".to_owned()));
        }
        let time = "2026-03-01T12:00:00Z";
        let used = json!({"cpu": {"time": time, "usageNanoCores": 250_000_000}, "memory": {"workingSetBytes": 1 << 20}});
        let mut container = used.clone();
        container["name"] = json!("c");
        let pod = json!({"podRef": {"uid": *self.uid.lock().expect("a uid")}, "containers": [container]});
        let summary = json!({"node": used, "pods": [pod]}).to_string();
        let body = Full::new(Bytes::from(summary)).map_err(|never| match never {}).boxed_unsync();
        Ok(Exchanged { response: Response::new(body), upgraded: None })
    }
}

async fn cluster() -> (Fixture, Arc<FakeKubelets>) {
    let kubelets = Arc::new(FakeKubelets::default());
    let fixture = Fixture::with(Config::default(), kubelets.clone(), SimDisk::new(1)).await;
    for (name, address) in [("a", "192.0.2.1"), ("b", "192.0.2.2")] {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        let node = json!({"metadata": {"name": name, "labels": {"is": name}}, "status": status});
        fixture.must("POST", "/api/v1/nodes", Some(&node)).await;
    }
    for (name, node) in [("web", "a"), ("db", "b")] {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
        let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
        let pods = "/api/v1/namespaces/default/pods";
        let made = fixture.must("POST", pods, Some(&pod)).await;
        let running = json!({"status": {"phase": "Running"}});
        let path = format!("{pods}/{name}/status");
        let mut patch = request("PATCH", &path, Some(&running));
        patch.headers_mut().insert("content-type", "application/merge-patch+json".parse().expect("a type"));
        assert_eq!(fixture.call(patch).await.status(), 200);
        if name == "web" {
            made["metadata"]["uid"]
                .as_str()
                .expect("a uid")
                .clone_into(&mut kubelets.uid.lock().expect("a uid"));
        }
    }
    (fixture, kubelets)
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().expect("a list");
    items.iter().map(|item| item["metadata"]["name"].as_str().expect("a name")).collect()
}

#[tokio::test]
async fn metrics_come_from_kubelets() {
    let (fixture, kubelets) = cluster().await;
    let nodes = fixture.must("GET", NODES, None).await;
    assert_eq!((names(&nodes), &nodes["kind"]), (vec!["a"], &json!("NodeMetricsList")));
    assert_eq!(nodes["items"][0]["usage"], json!({"cpu": "250m", "memory": "1Mi"}));
    let pods = fixture.must("GET", PODS, None).await;
    assert_eq!(names(&pods), ["web"], "the other has no metrics");
    for (path, found) in [
        (format!("{PODS}?labelSelector=app%3Dweb"), vec!["web"]),
        (format!("{PODS}?labelSelector=app%3Ddb"), vec![]),
        (format!("{NODES}?fieldSelector=metadata.name%3Da"), vec!["a"]),
        ("/apis/metrics.k8s.io/v1beta1/pods".to_owned(), vec!["web"]),
    ] {
        assert_eq!(names(&fixture.must("GET", &path, None).await), found, "{path}");
    }
    let one = fixture.must("GET", &format!("{PODS}/web"), None).await;
    assert_eq!(one["containers"], json!([{"name": "c", "usage": {"cpu": "250m", "memory": "1Mi"}}]));
    let (code, status) = fixture.send("GET", &format!("{PODS}/db"), None).await;
    assert_eq!((code, &status["message"]), (404, &json!("pods.metrics.k8s.io \"db\" not found")));
    assert_eq!(fixture.send("DELETE", &format!("{PODS}/web"), None).await.0, 405);
    assert_eq!(fixture.send("GET", &format!("{PODS}?watch=true"), None).await.0, 405);
    let mut requested = kubelets.requested.lock().expect("notes").clone();
    requested.sort();
    assert_eq!(requested, ["a /stats/summary", "b /stats/summary"], "each once, within a few seconds");
}

#[tokio::test]
async fn an_aggregated_metrics_server_takes_precedence() {
    let (fixture, _) = cluster().await;
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let (code, _) = fixture.send("GET", &format!("{services}/v1beta1.metrics.k8s.io"), None).await;
    assert_eq!(code, 404, "its name is free");
    let service = json!({
        "metadata": {"name": "v1beta1.metrics.k8s.io"},
        "spec": {"group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": true,
                 "groupPriorityMinimum": 100, "versionPriority": 100,
                 "service": {"namespace": "kube-system", "name": "metrics-server"}},
    });
    fixture.must("POST", services, Some(&service)).await;
    assert_eq!(fixture.send("GET", NODES, None).await.0, 503, "it has no backend yet");
    fixture.must("DELETE", &format!("{services}/v1beta1.metrics.k8s.io"), None).await;
    assert_eq!(names(&fixture.must("GET", NODES, None).await), ["a"]);
}

#[tokio::test]
async fn component_statuses_are_reported() {
    let config = Config { runs_components: true, ..Config::default() };
    let fixture = Fixture::with(config, Arc::new(apiserver::proxy::NoKubelets), SimDisk::new(1)).await;
    let mut requesting = request("GET", "/api/v1/componentstatuses", None);
    let table = "application/json;as=Table;g=meta.k8s.io;v=v1";
    requesting.headers_mut().insert("accept", table.parse().expect("a type"));
    let response = fixture.call(requesting).await;
    let warning = response.headers()["warning"].to_str().expect("text").to_owned();
    assert_eq!(warning, "299 - \"v1 ComponentStatus is deprecated in v1.19+\"");
    let (_, table) = crate::fixture::read(response).await;
    let rows: Vec<&Value> = table["rows"].as_array().expect("rows").iter().map(|row| &row["cells"]).collect();
    let healthy = |name: &str| json!([name, "Healthy", "ok", ""]);
    assert_eq!(rows, [&healthy("controller-manager"), &healthy("etcd-0"), &healthy("scheduler")]);
}

#[tokio::test]
async fn a_kubelet_cannot_report_the_pods_of_another_node() {
    let (fixture, kubelets) = cluster().await;
    let on_node_b = fixture.must("GET", "/api/v1/namespaces/default/pods/db", None).await;
    *kubelets.uid.lock().expect("a uid") = api_machinery::meta::uid(&on_node_b).to_owned();

    assert_eq!(fixture.must("GET", PODS, None).await["items"], json!([]));
}
