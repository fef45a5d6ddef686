//! Skiff's API server on an etcd that a stock API server keeps writing to, as during a rolling migration.

use std::path::Path;

use serde_json::Value;

use crate::harness::machine::{Cluster, Form, until};
use crate::stock::upstream;

/// Objects of many kinds: stored as protobuf, as JSON, and in other versions.
const OBJECTS: &str = "crates/testing/e2e/tests/e2e/stock/adopted.yaml";

fn send_request(cluster: &Cluster, kubeconfig: &Path, arguments: &str) -> String {
    cluster.kubectl(&format!("--kubeconfig {} {arguments}", kubeconfig.display()))
}

/// All objects of some kinds, without empty fields, which only one server writes, and without what controllers set.
fn list(cluster: &Cluster, kubeconfig: &Path, kinds: &str) -> Vec<Value> {
    let text = send_request(cluster, kubeconfig, &format!("get {kinds} --all-namespaces --output=json"));
    let mut list: Value = serde_json::from_str(&text).expect("JSON");
    let mut items = list["items"].as_array_mut().map(std::mem::take).expect("a list");
    // Both servers renew their own Leases between two lists.
    items.retain(|item| item["metadata"]["labels"]["apiserver.kubernetes.io/identity"].is_null());
    for item in &mut items {
        item.as_object_mut().expect("an object").remove("status");
        drop_empty(item);
    }
    items
}

fn drop_empty(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(drop_empty),
        Value::Object(fields) => {
            fields.values_mut().for_each(drop_empty);
            fields.retain(|_, value| !value.is_null() && value != "");
        }
        _ => {}
    }
}

#[test]
fn a_stock_api_servers_etcd_is_adopted() {
    upstream::require_stock_server();
    let cluster = Cluster::machine("adopted", Form::Components);
    cluster.prepare();
    upstream::start_stock(&cluster);
    let stock = cluster.kubeconfig();
    cluster.kubectl("create serviceaccount default");
    cluster.kubectl(&format!("apply --server-side -f {OBJECTS}"));
    cluster.kubectl("wait --for=condition=Established crd --all");
    cluster.apply("{apiVersion: example.com/v1, kind: Boat, metadata: {name: gull}, spec: {masts: 0}}");
    let ours = upstream::start_ours(&cluster, "--etcd-servers=http://127.0.0.1:2379 --adopt-etcd");

    let kinds = cluster.kubectl("api-resources --verbs=list --output=name");
    // Computed on request by each server.
    let kinds: Vec<&str> = kinds.lines().filter(|kind| *kind != "componentstatuses").collect();
    let mut seen = 0;
    // Starting kubectl costs more than a list.
    for batch in kinds.chunks(8) {
        let batch = batch.join(",");
        let was = list(&cluster, &stock, &batch);
        let is = list(&cluster, &ours, &batch);
        assert_eq!(was, is, "{batch}");
        seen += was.len();
    }
    assert!(seen > 100, "{seen}");
    both_servers_keep_working(&cluster, &stock, &ours);
    nothing_is_allocated_twice(&cluster, &stock, &ours);
}

/// Each server reads what the other writes, in any encoding.
fn both_servers_keep_working(cluster: &Cluster, stock: &Path, ours: &Path) {
    let colour = "get configmap settings --output=jsonpath='{.data.COLOUR}'";
    for (writer, reader, value) in [(stock, ours, "red"), (ours, stock, "green"), (stock, ours, "black")] {
        let patch = format!("patch configmap settings --patch '{{\"data\": {{\"COLOUR\": \"{value}\"}}}}'");
        send_request(cluster, writer, &patch);
        until(60, value, || send_request(cluster, reader, colour) == value);
    }
    send_request(cluster, ours, "delete pod one --now");
    until(60, "it is gone for both", || {
        cluster.try_kubectl(&format!("--kubeconfig {} get pod one", stock.display())).is_err()
    });
}

/// Each server refuses the other's node ports and cluster IPs, and can use them once either has released them.
fn nothing_is_allocated_twice(cluster: &Cluster, stock: &Path, ours: &Path) {
    let create = |server: &Path, name: &str, port: u16, address: u8| {
        let service = serde_json::json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
            "type": "NodePort", "clusterIP": format!("10.43.0.{address}"), "ports": [{"port": 80, "nodePort": port}]}});
        let line = format!("create --raw /api/v1/namespaces/default/services -f - <<'END'\n{service}\nEND");
        cluster.try_kubectl(&format!("--kubeconfig {} {line}", server.display()))
    };
    for (first, second) in [(stock, ours), (ours, stock)] {
        create(first, "first", 30_021, 21).expect("created");
        for (port, address) in [(30_021, 22), (30_022, 21)] {
            let error = create(second, "second", port, address).expect_err("it is taken");
            assert!(error.contains("is already allocated"), "{error}");
        }
        send_request(cluster, second, "delete service first");
    }
    create(ours, "last", 30_021, 21).expect("released by the stock server");
}
