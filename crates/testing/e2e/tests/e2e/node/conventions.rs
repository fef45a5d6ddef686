//! What monitoring agents and other tools expect of a node: the kubelet on localhost, cAdvisor's series, and crictl.

use k8s_openapi::api::apps::v1::Deployment;

use crate::harness::machine::{Cluster, Form, binary, until};

const DEPLOYMENT: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: app}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: skiff.local/busybox:1.35
          command: [httpd, -f]
          resources: {limits: {cpu: 500m, memory: 64Mi}}
"#;

#[test]
fn tools_find_what_they_expect_of_a_node() {
    let cluster = Cluster::machine("conventions", Form::Server);
    let other_programs = [10248, 10250].map(|port| occupy_port(&cluster, port));
    cluster.begin();
    cluster.apply(DEPLOYMENT);
    cluster.kubectl("run no-container --image missing --image-pull-policy Never");
    cluster.api().wait_until_ready::<Deployment>("app");
    cluster.inside(&format!("kill {}", other_programs.join(" ")));

    let hash = cluster
        .kubectl("get pods -l pod-template-hash -o jsonpath='{.items[0].metadata.labels.pod-template-hash}'");
    assert!(hash.len() == 10 && hash.chars().all(|digit| "456789bcdf".contains(digit)), "{hash}");
    cadvisor_has_the_series_of_dashboards(&cluster);
    crictl_gets_the_nodes_runtime(&cluster);
    the_kubelet_listens_on_localhost(&cluster);
}

/// Starts a listener on loopback, and returns its process ID.
fn occupy_port(cluster: &Cluster, port: u16) -> String {
    let pid_file = cluster.state().join(format!("{port}.pid"));
    let listener = format!("openssl s_server -quiet -nocert -accept 127.0.0.1:{port} -HTTP");
    cluster.start_program("listener.log", &format!("echo $$ >{}; exec {listener}", pid_file.display()));

    until(60, "the port is taken", || !cluster.inside(&format!("ss -Hltn sport = {port}")).is_empty());
    cluster.inside(&format!("cat {}", pid_file.display()))
}

fn the_kubelet_listens_on_localhost(cluster: &Cluster) {
    for (url, expected) in [
        ("https://127.0.0.1:10250/pods", "Unauthorized"),
        ("http://127.0.0.1:10248/healthz", "ok"),
        ("http://127.0.0.1:10248/healthz/syncloop", "ok"),
        ("http://127.0.0.1:10248/pods", "404 page not found"),
    ] {
        let request = format!("curl -sk --max-time 10 {url}");
        until(60, url, || cluster.try_inside(&request).is_ok_and(|response| response == expected));
    }
}

fn cadvisor_has_the_series_of_dashboards(cluster: &Cluster) {
    for series in [
        r#"container_spec_cpu_quota{container="main",.*} 50000$"#,
        r#"container_spec_cpu_period{container="main",.*} 100000$"#,
        r#"container_oom_events_total{container="main",.*} 0 "#,
        r#"container_processes{container="main",.*} 1 "#,
        r#"container_sockets{container="main",.*} 1 "#,
        r#"container_memory_working_set_bytes{container="",id="[^"]*/kubepods","#,
        r#"container_network_receive_bytes_total{.*image="[^"].*pod="app-"#,
        r#"container_network_receive_bytes_total{.*pod="no-container""#,
        r#"container_fs_limit_bytes{.*id="/".*} [1-9]"#,
        "container_scrape_error 0",
    ] {
        let request = format!("get --raw /api/v1/nodes/skiff-node/proxy/metrics/cadvisor | grep '^{series}'");
        until(60, series, || cluster.try_kubectl(&request).is_ok());
    }
}

/// A script takes the place of crictl, and prints what it was given.
fn crictl_gets_the_nodes_runtime(cluster: &Cluster) {
    let state = cluster.state().display();
    let script = "#!/bin/sh\necho $CONTAINER_RUNTIME_ENDPOINT $IMAGE_SERVICE_ENDPOINT \"$@\"\n";
    std::fs::write(cluster.state().join("crictl"), script).expect("written");
    cluster.inside(&format!("chmod +x {state}/crictl"));
    let crictl =
        format!("PATH={state} {} crictl --data-dir {}", binary().display(), cluster.data().display());

    let output = cluster.inside(&format!("{crictl} ps -a"));
    let (endpoint, rest) = output.split_once(' ').expect("several words");
    assert_eq!(rest, format!("{endpoint} ps -a"));
    cluster.inside(&format!("test -S {}", endpoint.strip_prefix("unix://").expect("a socket")));

    assert_eq!(cluster.inside(&format!("{crictl} -r unix:///other ps")), "-r unix:///other ps");
}
