//! No Service or hostPort takes over a port on which the console or another part of Skiff listens.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      command: [sh, -c, "mkdir /www; echo pod > /www/index.html; exec httpd -f -p 8080 -h /www"]
      ports: [{containerPort: 8080, hostPort: 8003}]
"#;
const ROOT: &str = "";
/// Keeps the capability to read the binary and the kubeconfig.
const NOBODY: &str = "setpriv --reuid 65534 --inh-caps +dac_override --ambient-caps +dac_override";

#[test]
fn skiffs_listeners_keep_their_ports() {
    let cluster = Cluster::machine("protected-ports", Form::Server);
    cluster.prepare();
    let metrics = "--kube-proxy-arg metrics-bind-address=0.0.0.0:30249";
    cluster.start_skiff("server.log", &format!("{} {metrics}", cluster.server_arguments()));
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(POD);
    cluster.api().wait_until_ready::<Pod>("web");

    a_console_keeps_its_port_from_a_later_service(&cluster);
    only_root_takes_a_port_that_is_served(&cluster);
    components_keep_their_ports(&cluster);
}

fn expose(cluster: &Cluster, name: &str, spec: &str, port: &str) {
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{{spec}, selector: {{app: web}}, ports: [{{{port}, targetPort: 8080}}]}}"
    ));
}

fn console_command(cluster: &Cluster, user: &str, port: u16) -> String {
    let kubeconfig = cluster.kubeconfig();
    format!(
        "{user} {} console --port {port} --no-browser --kubeconfig {}",
        binary().display(),
        kubeconfig.display()
    )
}

fn start_console(cluster: &Cluster, user: &str, port: u16) {
    let log = format!("console-{port}.log");
    cluster.start_program(&log, &format!("exec {}", console_command(cluster, user, port)));
    until(60, "the console's link", || {
        std::fs::read_to_string(cluster.state().join(&log)).is_ok_and(|text| text.contains("#key="))
    });
}

fn fetch(cluster: &Cluster, url: &str) -> String {
    cluster.try_inside(&format!("curl -sSk --max-time 10 {url}")).unwrap_or_else(|error| error)
}

fn is_console(cluster: &Cluster, port: u16) -> bool {
    fetch(cluster, &format!("127.0.0.1:{port}")).contains("<html")
}

fn wait_for_pod(cluster: &Cluster, address: &str, port: u16) {
    let url = format!("{address}:{port}");
    until(60, &format!("the pod at {url}"), || fetch(cluster, &url).trim() == "pod");
}

fn wait_for_conflict(cluster: &Cluster, service: &str, text: &str) {
    let events = format!("events --field-selector reason=PortConflict,involvedObject.name={service}");
    cluster.wait_for(60, &events, ".items[*].message", |messages| messages.contains(text));
}

fn a_console_keeps_its_port_from_a_later_service(cluster: &Cluster) {
    start_console(cluster, NOBODY, 8001);
    start_console(cluster, ROOT, 30001);
    expose(cluster, "later", "type: LoadBalancer", "port: 8001, nodePort: 30001");
    for port in [8001, 30001] {
        wait_for_pod(cluster, NODE, port);
        assert!(is_console(cluster, port), "the Service took 127.0.0.1:{port}");
        wait_for_conflict(cluster, "later", &format!("127.0.0.1:{port}/tcp is not served"));
    }

    cluster.inside("nft delete table inet skiff-listeners");
    until(60, "the table is restored", || is_console(cluster, 30001));

    let console = cluster.process("console --port 800[1]").expect("the console runs");
    cluster.kill_process(&console);
    wait_for_pod(cluster, "127.0.0.1", 8001);

    expose(cluster, "later", "type: ClusterIP", "port: 8001");
    let events = "events --field-selector involvedObject.name=later";
    cluster.wait_for(60, events, ".items[*].reason", |reasons| reasons.contains("PortConflictEnded"));
}

fn only_root_takes_a_port_that_is_served(cluster: &Cluster) {
    expose(cluster, "earlier", "type: LoadBalancer", "port: 8002, nodePort: 30002");
    for port in [8002, 30002, 8003] {
        wait_for_pod(cluster, "127.0.0.1", port);
        let refused = cluster.try_inside(&format!("timeout 60 {}", console_command(cluster, NOBODY, port)));
        let error = refused.expect_err("the port is taken");
        assert!(error.contains("choose another --port") && !error.contains("#key="), "{error}");

        start_console(cluster, ROOT, port);
        assert!(is_console(cluster, port), "the pod kept 127.0.0.1:{port}");
        wait_for_pod(cluster, NODE, port);
    }
}

fn components_keep_their_ports(cluster: &Cluster) {
    for (name, address, port, user) in [
        ("api", NODE, 6443, "the API server"),
        ("api-cluster-ip", "10.43.0.1", 443, "the API server"),
        ("kubelet", NODE, 10250, "the kubelet"),
        ("dns", "10.43.0.10", 53, "cluster DNS"),
    ] {
        expose(cluster, name, &format!("externalIPs: [{address}]"), &format!("port: {port}"));
        wait_for_conflict(cluster, name, user);
    }
    expose(cluster, "metrics", "type: NodePort", "port: 80, nodePort: 30249");
    wait_for_conflict(cluster, "metrics", "node port 30249/tcp");

    // An address that is no node's may have such a port. Once it works, the rules of the earlier Services are loaded too.
    expose(cluster, "etcd", "externalIPs: [172.30.0.77]", "port: 2379");
    wait_for_pod(cluster, "172.30.0.77", 2379);

    assert_eq!(fetch(cluster, &format!("https://{NODE}:6443/livez")), "ok");
    assert_eq!(fetch(cluster, "https://10.43.0.1/livez"), "ok");
    assert_eq!(fetch(cluster, &format!("{NODE}:30249/proxyMode")), "nftables");
    assert_eq!(cluster.kubectl("exec web -- echo reached"), "reached");
}
