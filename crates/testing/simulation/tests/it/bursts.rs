//! Pods that become ready one after another, within milliseconds, cause few writes of statuses and endpoints.

use std::time::Duration;

use api_machinery::encode;
use serde_json::{Value, json};
use simulation::cluster::Cluster;
use simulation::scenario::{Scenario, Step};
use tokio::time::{Instant, timeout_at};

const REPLICAS: usize = 10;

/// One node per replica, each of which starts pods 3 ms later than the one before.
async fn add_nodes(cluster: &mut Cluster) {
    let scenario: Scenario = format!("nodes n {REPLICAS}").parse().expect("a scenario");
    for (number, (_, step)) in (0..).zip(scenario.steps) {
        let Step::Node(mut script) = step else { panic!("there are only nodes") };
        script.start = Duration::from_millis(1000 + 3 * number);
        cluster.add_node(script);
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
}

async fn deploy(cluster: &Cluster) {
    let labels = json!({"app": "web"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}});
    let selector = json!({"matchLabels": labels});
    for (group, plural, spec) in [
        ("/api/v1", "services", json!({"selector": labels, "ports": [{"port": 80}]})),
        ("/apis/policy/v1", "poddisruptionbudgets", json!({"selector": selector, "maxUnavailable": 1})),
        (
            "/apis/apps/v1",
            "deployments",
            json!({"replicas": REPLICAS, "selector": selector, "template": template}),
        ),
    ] {
        let path = format!("{group}/namespaces/default/{plural}");
        let body = json!({"metadata": {"name": "web"}, "spec": spec}).to_string();
        cluster.request("POST", &path, None, body.into_bytes()).await.expect(&path);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_ready_pods_is_written_once() {
    let mut cluster = Cluster::start(1).await.expect("a cluster");
    add_nodes(&mut cluster).await;
    let mut watch = cluster.store().watch("", cluster.store().current_revision()).await.expect("a watch");
    deploy(&cluster).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let mut writes = Vec::new();
    while let Ok(Some(event)) = timeout_at(deadline, watch.next()).await {
        writes.push(event.expect("an event"));
    }
    for (directory, last, expected) in [
        ("replicasets", "/status/availableReplicas", json!(REPLICAS)),
        ("deployments", "/status/availableReplicas", json!(REPLICAS)),
        ("poddisruptionbudgets", "/status/currentHealthy", json!(REPLICAS)),
        ("services/endpoints", "/subsets/0/addresses/9/targetRef/kind", json!("Pod")),
        ("endpointslices", "/endpoints/9/conditions/ready", json!(true)),
    ] {
        let prefix = format!("/registry/{directory}/default/web");
        let states: Vec<Value> = writes
            .iter()
            .filter(|event| event.key.starts_with(&prefix))
            .map(|event| encode::parse(event.value.as_ref().expect("a value"), event.revision).expect("JSON"))
            .collect();
        assert!(states.len() <= 5, "{directory}: {} writes", states.len());
        assert_eq!(states.last().and_then(|state| state.pointer(last)), Some(&expected), "{directory}");
    }
}
