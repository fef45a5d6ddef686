//! Three servers and an agent are upgraded one by one, while clients use the API, a Service and DNS. Each node has a
//! local volume with data.
//!
//! `make release-test` names the previous release in `SKIFF_PREVIOUS_BINARY`. Without it, the old binary is the one under test with
//! another version number.

use serde_json::json;

use super::{FIRST_SERVER, Host, JOIN, OPT_IN, connect_administrator, shell, start_network};
use crate::harness::machine::{Cluster, binary, until};
use crate::setup::tutorial::assert_shows;
use crate::setup::versions::other_binary;

const NODES: [&str; 4] = ["server-1", "server-2", "server-3", "worker-1"];
const ADDRESSES: [&str; 4] = [FIRST_SERVER, "172.30.0.12", "172.30.0.13", "172.30.0.21"];

/// Runs on every node, and logs a line for each request and lookup.
const POD_CLIENT: &str = "for round in $(busybox seq 3000); do \
    busybox timeout 10 wget -q -O /dev/null http://$WEB_SERVICE_HOST/hostname && echo request ok || echo request failed; \
    busybox nslookup -type=a web.default.svc.cluster.local >/dev/null && echo lookup ok || echo lookup failed; \
    sleep 0.3; done";

/// Creates ConfigMaps, and logs their names. Like a load balancer, it tries the next server if one fails.
const API_CLIENT: &str = r#"
for round in $(seq 3000); do
  [ ! -e stop ] || exit
  outcome="no server accepted a write"
  for server in $(shuf -e 11 12 13); do
    name=write-$round-$server
    curl --silent --fail --insecure --noproxy '*' --max-time 20 --output /dev/null --oauth2-bearer "$(cat token)" \
      --json "{\"metadata\": {\"name\": \"$name\"}}" https://172.30.0.$server:6443/api/v1/namespaces/default/configmaps &&
      outcome=configmap/$name && break
  done
  echo "$outcome"
  sleep 0.3
done
"#;

#[test]
fn the_mixed_cluster_works_at_every_step() {
    let network = start_network("upgrade-under-load");
    let hosts = install_old_cluster(&network);
    deploy_web_servers(&network, "web");
    let checksums = NODES.map(|node| start_volume_user(&network, node, node));
    start_clients(&network);
    let containers = list_containers(&network);

    for (step, node) in NODES.into_iter().enumerate() {
        let skipped: Vec<String> = NODES[step + 1..].iter().map(|later| format!("--skip {later}")).collect();
        let output = shell(&network, &format!("skiff upgrade --cluster {}", skipped.join(" ")));
        assert_shows(&output, &format!("[1/1]…{node}: ready"));
        hosts[step].wait_for_binary(&binary().to_string_lossy());

        check_that_the_cluster_works(&network, &format!("after-{node}"));
        assert_eq!(list_containers(&network), containers);

        // The new kubelet mounts a volume that the old one created. The agent gets a new volume from any mix of versions.
        network.kubectl(&format!("delete pod {node}"));
        assert_eq!(start_volume_user(&network, node, node), checksums[step], "on {node}");
        start_volume_user(&network, &format!("after-{node}"), "worker-1");
    }

    for server in &hosts[..3] {
        assert!(
            !server.machine.data().join("server/programs/etcd").exists(),
            "a member has left Debian's etcd 3.4"
        );
    }

    for node in NODES {
        let [requests, failed_requests, lookups, failed_lookups] =
            ["request ok", "request failed", "lookup ok", "lookup failed"]
                .map(|line| count_in_log(&network, node, line));
        println!("{node}: {requests} requests and {lookups} lookups succeeded");
        assert_eq!((failed_requests, failed_lookups), (0, 0), "on {node}");
        assert!(requests > 0 && lookups > 0, "on {node}");
    }
    every_write_is_stored(&network);
}

fn install_old_cluster(network: &Cluster) -> Vec<Host<'_>> {
    let old = network.state().join("old");
    if let Some(previous) = std::env::var_os("SKIFF_PREVIOUS_BINARY") {
        std::fs::copy(previous, &old).expect("the previous release");
    } else {
        other_binary(network, &old, -1);
    }

    let mut hosts = Vec::new();
    for (name, address) in NODES.into_iter().zip(ADDRESSES) {
        let host = Host::new(network, name, address);
        host.install(&match name {
            "server-1" => format!("server --cluster-init {OPT_IN}"),
            "worker-1" => format!("agent {JOIN} {OPT_IN}"),
            _ => format!("server {JOIN} {OPT_IN}"),
        });
        hosts.push(host);
    }
    connect_administrator(network, &NODES);
    hosts
}

/// Runs a shell script in a pod on every node.
fn deploy(network: &Cluster, name: &str, script: &str) {
    let labels = json!({"app": name});
    let container =
        json!({"name": "main", "image": "skiff.local/busybox:1.35", "command": ["sh", "-c", script]});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let daemon_set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });

    network.apply(&daemon_set.to_string());
    network.kubectl(&format!(
        "wait daemonset/{name} --for=jsonpath={{.status.numberReady}}={} --timeout=180s",
        NODES.len()
    ));
}

/// Returns once every node reaches them by their Service's name.
fn deploy_web_servers(network: &Cluster, name: &str) {
    network.kubectl(&format!("create service clusterip {name} --tcp 80"));
    deploy(network, name, "exec httpd -f -h /etc");

    for node in NODES {
        let request = format!("exec {} -- wget -q -O - http://{name}/hostname", pod_on(network, name, node));
        until(120, &request, || network.try_kubectl(&request).is_ok());
    }
}

/// Starts a pod with a PVC of the same name, which it fills if it is empty. Returns the checksum of the data.
fn start_volume_user(network: &Cluster, name: &str, node: &str) -> String {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Mi"}}},
    });
    let container = json!({
        "name": "main", "image": "skiff.local/busybox:1.35", "command": ["sleep", "9999"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 1, "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        },
    });
    network.apply(&format!("{claim}\n{pod}"));
    network.kubectl(&format!("wait pod/{name} --for=condition=Ready --timeout=180s"));

    let fill = "[ -e /data/file ] || busybox head -c 1000000 /dev/urandom >/data/file";
    network.kubectl(&format!("exec {name} -- sh -ec '{fill}; busybox sha256sum /data/file'"))
}

fn check_that_the_cluster_works(network: &Cluster, name: &str) {
    deploy_web_servers(network, name);

    // Each server has its own tunnel to the agent.
    let pod = pod_on(network, name, "worker-1");
    for server in &ADDRESSES[..3] {
        let exec = format!("--server https://{server}:6443 exec {pod} -- true");
        until(120, &exec, || network.try_kubectl(&exec).is_ok());
    }
}

fn start_clients(network: &Cluster) {
    deploy(network, "client", POD_CLIENT);

    network.kubectl("create rolebinding writer --clusterrole edit --serviceaccount default:default");
    until(60, "the binding applies", || {
        network.try_kubectl("auth can-i create configmaps --as system:serviceaccount:default:default").is_ok()
    });
    shell(network, "kubectl create token default >token");
    network.start_program("writes.log", &format!("cd {}{API_CLIENT}", network.state().display()));
}

fn pod_on(network: &Cluster, app: &str, node: &str) -> String {
    network.kubectl(&format!("get pods -l app={app} --field-selector spec.nodeName={node} -o name"))
}

fn count_in_log(network: &Cluster, node: &str, line: &str) -> usize {
    network.kubectl(&format!("logs {}", pod_on(network, "client", node))).matches(line).count()
}

/// Releases differ in the runtime's name before a container's ID.
fn list_containers(network: &Cluster) -> Vec<String> {
    let ids = network.kubectl(
        "get pods -l 'app in (web,client)' -o jsonpath='{.items[*].status.containerStatuses[*].containerID}'",
    );
    ids.split_whitespace().map(|id| id.split_once("://").expect("a container ID").1.to_owned()).collect()
}

fn every_write_is_stored(network: &Cluster) {
    let outcomes = shell(network, "touch stop; cat writes.log");
    let stored = network.kubectl("get configmaps -o name");

    println!("{} writes", outcomes.lines().count());
    assert!(!outcomes.is_empty());
    for outcome in outcomes.lines() {
        assert!(stored.lines().any(|name| name == outcome), "{outcome}");
    }
}
