//! A node with more watches and open streams than one HTTP/2 connection carries.

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;
use crate::operations::stalls::pod_with_volume;
use crate::stock::mixed::with_stock_api_server;

struct Load {
    pods: usize,
    /// Of each pod. It has as many Secrets.
    config_maps: usize,
    /// The followed logs of each pod. It also has one exec session.
    logs: usize,
}

const FULL: Load = Load { pods: 250, config_maps: 2, logs: 2 };

/// A pod with its ConfigMaps and Secrets.
fn objects(pod: usize, load: &Load) -> Vec<Value> {
    let mut objects = Vec::new();
    let mut sources = Vec::new();
    for index in 0..load.config_maps {
        let name = json!({"name": format!("p{pod}-{index}")});
        objects.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": name, "data": {format!("c{index}"): "old"}}));
        objects.push(json!({"apiVersion": "v1", "kind": "Secret", "metadata": name, "stringData": {format!("s{index}"): "old"}}));
        sources.extend([json!({"configMap": name}), json!({"secret": name})]);
    }

    let container = json!({
        "name": "main", "image": "skiff.local/busybox:1.35",
        "command": ["sh", "-c", "echo streaming; exec httpd -f -p 8080 -h /all"],
        "readinessProbe": {"httpGet": {"path": "/c0", "port": 8080}, "timeoutSeconds": 30},
        "livenessProbe": {"exec": {"command": ["cat", "/all/s0"]}, "periodSeconds": 60, "timeoutSeconds": 60},
        "volumeMounts": [{"name": "all", "mountPath": "/all"}],
    });
    objects.push(
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("p{pod}")}, "spec": {
            "terminationGracePeriodSeconds": 1, "containers": [container],
            "volumes": [{"name": "all", "projected": {"sources": sources}}],
        }}),
    );
    objects
}

/// Opens the streams and waits for their first output. One curl holds many, where each kubectl would take 50 MB.
fn open_streams(cluster: &Cluster, load: &Load) {
    cluster.kubectl("create rolebinding streams --clusterrole edit --serviceaccount default:default");
    until(60, "the role is granted", || {
        cluster
            .try_kubectl("auth can-i get pods --subresource exec --as system:serviceaccount:default:default")
            .is_ok()
    });
    let token = cluster.kubectl("create token default");
    let output = cluster.state().join("streams").display().to_string();
    let curl = format!(
        "exec curl --no-progress-meter --no-buffer --noproxy '*' --max-time 900 --parallel --parallel-max 300 --create-dirs \
         --cacert {} -H 'Authorization: Bearer {token}'",
        cluster.authority().display()
    );
    let pods = format!("https://{NODE}:6443/api/v1/namespaces/default/pods/p[1-{}]", load.pods);
    let wait_for_output = |count: usize| {
        until(180, "every stream has output", || {
            cluster.inside(&format!("grep -rl streaming {output} | wc -l")) == count.to_string()
        });
    };

    for round in 1..=load.logs {
        cluster.start_program(
            "curl.log",
            &format!("{curl} -o '{output}/log-{round}-#1' '{pods}/log?follow=true'"),
        );
        wait_for_output(round * load.pods);
    }

    let upgrade = "--http1.1 --parallel-immediate -H 'Connection: Upgrade' -H 'Upgrade: websocket' -H 'Sec-WebSocket-Version: 13' \
                   -H 'Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==' -H 'Sec-WebSocket-Protocol: v5.channel.k8s.io'";
    let command = "stdout=true&command=sh&command=-c&command=echo+streaming%3Bexec+sleep+900";
    cluster.start_program(
        "curl.log",
        &format!("{curl} {upgrade} -o '{output}/exec-#1' '{pods}/exec?{command}'"),
    );
    wait_for_output((load.logs + 1) * load.pods);
}

fn stays_healthy(cluster: &Cluster, node: &str, load: &Load) {
    cluster.api().wait_until_created::<ServiceAccount>("default");
    let items: Vec<Value> = (1..=load.pods).flat_map(|pod| objects(pod, load)).collect();
    let file = cluster.state().join("pods.json");
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
        .expect("a manifest");
    cluster.kubectl(&format!("create --validate=false -f {}", file.display()));

    let timeout = 120 + 2 * load.pods as u64;
    until(timeout, "all pods are ready", || cluster.kubectl("get pods").matches("1/1").count() == load.pods);
    open_streams(cluster, load);

    // Heartbeats, watches and further streams go on, and no stream gives way.
    let lease = format!("lease -n kube-node-lease {node}");
    let renewed = cluster.get(&lease)["spec"]["renewTime"].clone();
    cluster.kubectl(&format!(r#"patch configmap p{}-0 -p '{{"data": {{"c0": "new"}}}}'"#, load.pods));
    until(120, "the volume is updated", || {
        cluster.kubectl(&format!("exec p{} -- cat /all/c0", load.pods)) == "new"
    });
    cluster.wait_for(60, &lease, ".spec.renewTime", |time| renewed != time);
    assert_eq!(std::fs::read_to_string(cluster.state().join("curl.log")).expect("a log"), "");
    assert_eq!(cluster.kubectl("get events -A --field-selector reason=NodeNotReady -o name"), "");

    cluster.kubectl("delete --raw /api/v1/namespaces/default/pods");
    until(timeout, "all pods are gone", || cluster.kubectl("get pods").is_empty());
}

/// The node is an agent that joins, so that streams go through its tunnel.
fn on_an_agent(name: &str, load: &Load) {
    let cluster = Cluster::machine(name, Form::Server);
    cluster.prepare();
    cluster.start_skiff(
        "server.log",
        &format!("{} --disable-agent --token the-secret-of-this-cluster", cluster.server_arguments()),
    );
    cluster.wait_for_server();

    let worker = Neighbour::connect(&cluster, "worker", "172.30.0.3");
    worker.switch_on(&format!(
        "ulimit -Sn 1024; {} agent --data-dir {} --cgroup-root {} --server https://{NODE}:6443 --token the-secret-of-this-cluster \
         --kubelet-arg max-pods=250 >{}/worker.log 2>&1 &",
        binary().display(),
        worker.data().display(),
        worker.cgroup(),
        cluster.state().display()
    ));
    cluster.api().wait_until_created::<Node>("worker");
    until(120, "the kubelet serves", || {
        cluster.try_kubectl("get --raw /api/v1/nodes/worker/proxy/healthz").is_ok()
    });
    stays_healthy(&cluster, "worker", load);
}

#[test]
fn hundreds_of_watches_and_streams_do_not_stall_a_node() {
    on_an_agent("busy-node", &Load { pods: 10, config_maps: 14, logs: 27 });
}

#[test]
fn with_250_pods_on_skiffs_api_server() {
    on_an_agent("full-node", &FULL);
}

#[test]
fn with_250_pods_on_the_stock_api_server() {
    let cluster = with_stock_api_server("full-node-stock", "--max-pods 250 --container-runtime builtin");
    cluster.kubectl(
        "create clusterrolebinding kubelet-client --clusterrole=system:kubelet-api-admin --user=kube-apiserver-kubelet-client",
    );
    stays_healthy(&cluster, "skiff-node", &FULL);
}

#[test]
fn a_finished_pod_holds_no_watch() {
    let cluster = Cluster::start("finished-pod", Form::Server);
    let watches = || -> f64 {
        let metrics = cluster.kubectl("get --raw /metrics");
        let series = metrics.lines().filter(|line| {
            line.starts_with("apiserver_longrunning_requests") && line.contains("\"secrets\"")
        });
        series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    };
    cluster.kubectl("create secret generic settings --from-literal key=value");
    cluster.apply(&pod_with_volume("job", "skiff-node", "secret: {secretName: settings}"));
    cluster.api().wait_until_ready::<Pod>("job");
    let while_running = watches();

    cluster.kubectl(r#"patch pod job -p '{"spec": {"activeDeadlineSeconds": 1}}'"#);
    cluster.wait_for(60, "pod job", ".status.phase", |phase| phase == "Failed");
    until(60, "the Secret's watch has ended", || watches() < while_running);
}
