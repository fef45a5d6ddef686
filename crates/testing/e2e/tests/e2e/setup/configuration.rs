//! `config.yaml` and k3s's flags take effect, an agent adopts the cluster's settings, and a restart applies changes.

use std::os::unix::fs::MetadataExt;

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use offload::PathExt;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;

const CONFIG: &str = "\
data-dir: data
bind-address: 172.30.0.2
cluster-cidr: 10.60.0.0/16
service-cidr: 10.61.0.0/16
cluster-domain: shop.test
service-node-port-range: 8000-8099
tls-san: [api.shop.test]
write-kubeconfig: kubeconfig
write-kubeconfig-mode: 0640
default-local-storage-path: volumes
kubelet-arg: [config=kubelet.yaml]
node-label: [disk=ssd]
";
const KUBELET: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
const DROP_IN: &str = "config.yaml.d/10-node.yaml";
const OWN_NODE: &str = "node/skiff-node";
const SERVER: &str = "^[^ ]*skiff server";
const AGENT: &str = "^[^ ]*skiff agent --data-dir";

fn write(cluster: &Cluster, name: &str, text: &str) {
    let path = cluster.state().join(name);
    std::fs::create_dir_all(path.parent().expect("a directory")).expect("created");
    std::fs::write(path, text).expect("written");
}

/// The server's shell command, with relative paths.
fn server(cluster: &Cluster, launcher: &str, more: &str) -> String {
    format!(
        "cd {} && exec {launcher} {} server -c config.yaml --node-ip {NODE} --cgroup-root /skiff-{} {more}",
        cluster.state().display(),
        binary().display(),
        cluster.name()
    )
}

fn start(cluster: &Cluster) {
    cluster.start_program("server.log", &server(cluster, "setsid", ""));
    cluster.wait_for_server();
}

fn stop(cluster: &Cluster) {
    let old = cluster.process(SERVER).expect("a server");
    cluster.inside(&format!("kill {old}"));
    cluster.wait_for_end(&old);
}

fn expect(cluster: &Cluster, object: &str, path: &str, expected: &str) {
    cluster.wait_for(60, object, path, |found| found == expected);
}

#[test]
fn configuration_files_take_effect_and_follow_restarts() {
    let cluster = Cluster::machine("configuration", Form::Server);
    write(&cluster, "config.yaml", CONFIG);
    write(&cluster, "kubelet.yaml", KUBELET);
    write(&cluster, DROP_IN, "node-label+:\n- a=b\n- nonsense\n");
    let error = cluster.try_inside(&server(&cluster, "timeout 60", "")).expect_err("an invalid label");
    assert!(error.contains("10-node.yaml: line 3: node-label: must be of the form"), "{error}");
    assert!(!cluster.data().exists());

    write(
        &cluster,
        DROP_IN,
        "node-label+: [a=b]\nnode-taint: [a:PreferNoSchedule]\nnode-external-ip: 192.0.2.9",
    );
    cluster.prepare();
    start(&cluster);
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.kubectl(
        r#"run web --image=skiff.local/busybox:1.35 --overrides='{"spec": {"nodeName": "skiff-node"}}' -- sleep 1000"#,
    );
    let second = Neighbour::connect(&cluster, "second", "172.30.0.3");
    let agent = format!(
        "agent --server https://{NODE}:6443 --token-file {} --data-dir {} --node-name second --cgroup-root {} \
         --cluster-domain own.test",
        cluster.data().join("server/node-token").display(),
        second.data().display(),
        second.cgroup()
    );
    second.start(&[("agent.log", agent)]);
    cluster.api().wait_until_ready::<Pod>("web");
    server_flags_apply(&cluster);
    the_agent_adopts_settings(&cluster, &second);
    second.switch_off();
    a_restart_applies_changes(&cluster);
}

fn server_flags_apply(cluster: &Cluster) {
    let resolver = cluster.kubectl("exec web -- cat /etc/resolv.conf");
    assert!(resolver.contains("svc.shop.test") && resolver.contains("10.61.0.10"), "{resolver}");
    let labels = r".metadata.labels.disk} {.metadata.labels.a} {.metadata.labels.node-role\.kubernetes\.io/control-plane";
    expect(cluster, OWN_NODE, labels, "ssd b true");
    expect(cluster, OWN_NODE, ".spec.taints[*].key", "a");
    expect(cluster, OWN_NODE, r#".status.addresses[?(@.type=="ExternalIP")].address"#, "192.0.2.9");
    let volumes = cluster.state().join("volumes/skiff-volumes").display().to_string();
    expect(cluster, OWN_NODE, r".metadata.annotations.local-path\.skiff\.dev/folder", &volumes);
    for name in ["api.shop.test", "192.0.2.9"] {
        assert_eq!(cluster.kubectl(&format!("--tls-server-name {name} get --raw /livez")), "ok");
    }
    let port =
        cluster.kubectl("create service nodeport web --tcp 80 -o jsonpath='{.spec.ports[0].nodePort}'");
    assert!((8000..8100).contains(&port.parse::<u16>().expect("a port")), "{port}");
    assert_eq!(cluster.state().join("kubeconfig").stat().expect("a kubeconfig").mode() & 0o777, 0o640);
}

fn the_agent_adopts_settings(cluster: &Cluster, second: &Neighbour<'_>) {
    cluster.api().wait_until_created::<Node>("second");
    until(60, "rules for the cluster's CIDRs", || second.inside("nft list ruleset").contains("10.61.0.0/16"));
    let routes = second.inside("ip route show table all");
    assert!(
        routes.contains("10.60.0.0/16") && routes.contains("10.61.0.10") && !routes.contains("10.43."),
        "{routes}"
    );
    let log = std::fs::read_to_string(cluster.state().join("second-agent.log")).expect("a log");
    assert!(log.contains("--cluster-domain is own.test on this node, but shop.test on the server"), "{log}");
    assert!(!cluster.get("node/second")["metadata"]["labels"].to_string().contains("node-role"));
}

fn a_restart_applies_changes(cluster: &Cluster) {
    let agent = cluster.process(AGENT).expect("an agent");
    let container = cluster.container_process("web");
    stop(cluster);
    let changed = server(cluster, "timeout 60", "--service-cidr 10.62.0.0/16");
    let error = cluster.try_inside(&changed).expect_err("another Service CIDR");
    assert!(error.contains("--service-cidr: this cluster uses 10.61.0.0/16"), "{error}");

    write(cluster, "kubelet.yaml", &format!("{KUBELET}maxPods: 42"));
    write(cluster, DROP_IN, "node-taint: [b:PreferNoSchedule]\ndisable-kube-proxy: true");
    start(cluster);
    cluster.wait_for_successor(AGENT, &agent);
    expect(cluster, OWN_NODE, ".status.capacity.pods} {.metadata.labels.a}{.spec.taints[*].key", "42 b");
    expect(cluster, OWN_NODE, ".status.addresses[*].type", "InternalIP Hostname");
    let service = cluster.kubectl("get service kubernetes -o jsonpath='{.spec.clusterIP}'");
    until(60, "no Service rules", || !cluster.inside("nft list ruleset").contains(&format!("{service} ")));
    assert!(cluster.inside("nft list ruleset").contains("masquerade"), "pods still reach other networks");
    assert_eq!(cluster.container_process("web"), container);
}

#[test]
fn daemons_get_proxy_and_plugin_variables_but_not_those_of_a_login_session() {
    let cluster = Cluster::machine("login-environment", Form::Server);
    let session = "XDG_RUNTIME_DIR=/run/user/gone SSH_AUTH_SOCK=/gone";
    let kept = "NO_PROXY=example.test AWS_PROFILE=pull TMPDIR=/tmp";
    cluster.start_skiff_with(&format!("{session} {kept}"), "server.log", &cluster.server_arguments());
    for daemon in ["^[^ ]*skiff agent", cluster.runtime().daemon()] {
        until(60, daemon, || cluster.process(daemon).is_ok());
        let pid = cluster.process(daemon).expect("it runs");
        let environment = cluster.inside(&format!("xargs -0 -n1 </proc/{pid}/environ"));
        let has = |variable: &str| environment.lines().any(|line| line.starts_with(variable));
        assert!(!session.split(' ').any(has), "{daemon} has a variable of the session");
        assert!(
            ["NO_PROXY=", "AWS_PROFILE=pull", "TMPDIR=/tmp"].into_iter().all(has),
            "{daemon} lacks a setting"
        );
    }
}
