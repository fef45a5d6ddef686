//! NetworkPolicy with real containers on a server and a joined agent, and what commands print about objects.

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;

const TABLE: &str = "skiff-network-policy";
const OBJECTS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-friends}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: friend}}}], ports: [{port: http}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web-and-dns}
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {matchLabels: {app: web}}}]
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}
"#;

/// A pod whose first act is a connection that its egress policy denies.
fn create_pod(cluster: &Cluster, name: &str, node: &str) {
    let script = format!("timeout 2 nc {NODE} 6443 -e echo; echo status $?; exec httpd -f -p 8080 -h /etc");
    let container = json!({
        "name": "main", "image": "skiff.local/busybox:1.35", "command": ["sh", "-c", script],
        "ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10},
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [container]},
    });
    cluster.apply(&pod.to_string());
}

fn skiff(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    let kubeconfig = cluster.kubeconfig();
    let (command, rest) = arguments.split_once(' ').expect("a command and its arguments");
    cluster.try_inside(&format!(
        "{} {command} --kubeconfig {} {rest}",
        binary().display(),
        kubeconfig.display()
    ))
}

#[test]
fn policies_are_enforced_explained_and_can_be_disabled() {
    let cluster = Cluster::start("netpol", Form::Server);
    assert!(!cluster.inside("nft list tables").contains(TABLE));
    let second = Neighbour::connect(&cluster, "second", "172.30.0.3");
    let join = skiff(&cluster, "token create --description '\u{1b}[2J'").expect("a token");
    let join = join.trim_start_matches("skiff ");
    let data = second.data();
    let cgroup = second.cgroup();
    let flags = format!("--data-dir {} --node-ip {} --cgroup-root {cgroup}", data.display(), second.address);
    second.start(&[("agent.log", format!("{join} {flags}"))]);
    cluster.api().wait_until_ready::<Node>("second");

    cluster.apply(OBJECTS);
    let pods = [("web", "skiff-node"), ("near", "skiff-node"), ("friend", "second")];
    pods.iter().for_each(|(name, node)| create_pod(&cluster, name, node));
    cluster.api().wait_until_all_ready::<Pod>();
    for (name, _) in pods {
        let log = cluster.kubectl(&format!("logs {name}"));
        assert!(log.contains("status 143"), "the first connection of {name} did not time out: {log}");
    }
    let service = cluster.kubectl("get service web -o jsonpath='{.spec.clusterIP}'");
    let exec =
        |pod: &str, command: &str| cluster.try_kubectl(&format!("exec {pod} -- sh -c 'timeout 2 {command}'"));
    let reaches = |pod: &str| exec(pod, &format!("wget -qO- http://{service}/hostname")).is_ok();
    until(60, "the allowed pod reaches the Service", || reaches("friend"));
    until(60, "DNS is allowed", || {
        exec("friend", "nslookup -type=a web.default.svc.cluster.local")
            .is_ok_and(|text| text.contains(&service))
    });
    assert!(!reaches("near"));
    cluster.kubectl("label pod friend app=stranger --overwrite");
    until(60, "the relabelled pod is blocked", || !reaches("friend"));
    for object in ["pod/near", "service/web"] {
        let text = skiff(&cluster, &format!("why {object}")).expect("an explanation");
        assert!(text.contains("8080/TCP is blocked by NetworkPolicy default/only-friends"), "{text}");
    }
    control_characters_are_escaped(&cluster);
    a_static_pod_starts(&cluster);

    let server = cluster.process("skiff server").expect("the server");
    cluster.kill_process(&server);
    cluster.wait_for_end(&server);
    cluster.start_skiff("server.log", &format!("{} --disable-network-policy", cluster.server_arguments()));
    until(120, "the policy has no effect", || reaches("near"));
    assert!(!cluster.inside("nft list tables").contains(TABLE));
}

#[test]
fn selecting_dns_pods_gets_a_warning_where_another_plugin_enforces_policies() {
    let cluster = Cluster::machine("netpol-dns", Form::Server);
    let manifest = cluster.state().join("policies.yaml");
    std::fs::write(&manifest, OBJECTS).expect("a manifest");

    for (flags, warns) in [
        ("", false),
        ("--disable-network-policy", true),
        ("--flannel-backend=none", true),
        ("--flannel-backend=none --disable coredns", false),
    ] {
        cluster.start_skiff("server.log", &format!("{} --disable-agent {flags}", cluster.server_arguments()));
        cluster.wait_for_server();

        let output = cluster.kubectl(&format!("create --dry-run=server -f {} 2>&1", manifest.display()));
        assert_eq!(output.contains("allow port 53 to the ipBlock 10.43.0.10/32"), warns, "{flags}: {output}");

        let server = cluster.process("skiff server").expect("the server");
        cluster.kill_control_plane();
        cluster.wait_for_end(&server);
    }
}

#[test]
fn another_plugins_proxy_gets_the_dns_service_only_once_it_has_pods() {
    let cluster = Cluster::machine("dns-proxy-label", Form::Server);
    let arguments = format!("{} --disable-agent --flannel-backend=none", cluster.server_arguments());
    cluster.start_skiff("server.log", &arguments);
    cluster.wait_for_server();

    let (service, label) =
        ("service -n kube-system kube-dns", r".metadata.labels.service\.kubernetes\.io/service-proxy-name");
    cluster.wait_for(60, service, label, |name| name == "skiff-dns");

    cluster.kubectl(&format!(
        r#"patch {service} --patch '{{"spec": {{"selector": {{"k8s-app": "kube-dns"}}}}}}'"#
    ));
    until(60, "the label is removed", || {
        cluster.kubectl(&format!("get {service} -o jsonpath='{{{label}}}'")).is_empty()
    });
}

/// The rules know a static pod only by its mirror pod, which has another UID.
fn a_static_pod_starts(cluster: &Cluster) {
    let container = json!({"name": "main", "image": "skiff.local/busybox:1.35", "command": ["sleep", "999"]});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "static"}, "spec": {"containers": [container]},
    });
    let directory = cluster.data().join("agent/pod-manifests");
    std::fs::create_dir_all(&directory).expect("the manifest directory");
    std::fs::write(directory.join("static.json"), pod.to_string()).expect("a manifest");
    cluster.wait_for(120, "pod static-skiff-node", ".status.phase", |phase| phase == "Running");
}

fn control_characters_are_escaped(cluster: &Cluster) {
    let tokens = skiff(cluster, "token list").expect("a list");
    assert!(tokens.contains(r"\u{1b}[2J"), "{tokens:?}");
    let error = skiff(cluster, "why 'pod/x\u{e}\u{202e}y'").expect_err("no such pod");
    assert!(error.contains("error: ") && !error.contains(['\u{e}', '\u{202e}']), "{error:?}");
    let line = format!("{} why --kubeconfig '/missing\r\u{e}'", binary().display());
    let error = cluster.try_inside(&line).expect_err("no such file");
    assert!(error.contains(r"/missing\r\u{e}"), "{error:?}");
}
