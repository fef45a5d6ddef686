//! The number of API requests that an explanation takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use why::explain_unhealthy;

/// An API with one unscheduled pod in each of this many namespaces, and its request counter.
fn api(namespaces: usize) -> (Client, Arc<AtomicUsize>) {
    let requested = Arc::new(AtomicUsize::new(0));
    let count = requested.clone();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        count.fetch_add(1, Ordering::Relaxed);
        let pods = (0..namespaces).map(|number| {
            json!({"metadata": {"name": "p", "namespace": format!("n{number}"), "uid": format!("u{number}")},
                "spec": {"containers": [{"name": "c", "image": "x"}]}, "status": {"phase": "Pending"}})
        });
        let (kind, items): (&str, Vec<Value>) = match request.uri().path() {
            "/api/v1/pods" => ("PodList", pods.collect()),
            "/api/v1/nodes" => {
                let taints = json!([{"key": "full", "effect": "NoSchedule"}]);
                ("NodeList", vec![json!({"metadata": {"name": "a"}, "spec": {"taints": taints}})])
            }
            _ => ("List", Vec::new()),
        };
        let list = json!({"apiVersion": "v1", "kind": kind, "metadata": {}, "items": items}).to_string();
        async move { Ok::<_, tower::BoxError>(http::Response::new(Body::from(list.into_bytes()))) }
    });
    (Client::new(service, "default"), requested)
}

#[tokio::test]
async fn all_namespaces_cost_as_many_requests_as_one() {
    let mut costs = Vec::new();
    for namespaces in [1, 300] {
        let (client, requested) = api(namespaces);
        let (found, _) = explain_unhealthy(&client, None).await.expect("a response");
        assert_eq!(found.len(), namespaces);
        for explanation in &found {
            let namespace = &explanation.namespace;
            let text = explanation.to_string();
            assert!(text.contains(&format!("{namespace}/p")) && text.contains("full"), "{text}");
        }
        costs.push(requested.load(Ordering::Relaxed));
    }
    assert_eq!(costs[0], costs[1]);
}
