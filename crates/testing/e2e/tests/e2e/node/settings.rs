//! Kubelet and Service settings take effect on a real node, and those that do not are reported.

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, binary, until};

const CONFIG: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
                      enableDebuggingHandlers: false\ncpuCFSQuota: false\ncgroupsPerQOS: false\n";

const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: main, image: "skiff.local/busybox:1.35", command: [sleep, "1000"], resources: {limits: {cpu: 500m}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}], trafficDistribution: PreferSameZone}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: remote, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{name: "", port: 80}]
endpoints: [{addresses: [10.42.9.9], hints: {forZones: [{name: west}]}}]
"#;

#[test]
fn settings_take_effect_or_are_reported() {
    let cluster = Cluster::machine("settings", Form::Server);
    let file = cluster.state().join("kubelet.yaml");
    let arguments = format!("{} --kubelet-arg config={}", cluster.server_arguments(), file.display());
    std::fs::write(&file, format!("{CONFIG}runOnce: true")).expect("written");
    let error =
        cluster.try_inside(&format!("timeout 60 {} {arguments}", binary().display())).expect_err("refused");
    assert!(error.contains("line 6: runOnce: not supported"), "{error}");

    let resolver = cluster.state().join("resolv.conf");
    std::fs::write(&resolver, "search corp.example\n").expect("written");
    std::fs::write(&file, format!("{CONFIG}resolvConf: {}", resolver.display())).expect("written");
    cluster.prepare();
    cluster.start_skiff("server.log", &arguments);
    cluster.wait_for_server();
    let log = std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    assert!(log.contains("cgroupsPerQOS is ignored"), "{log}");
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(OBJECTS);
    cluster.api().wait_until_ready::<Pod>("web");
    kubelet_settings_apply(&cluster);
    proxy_follows_zone_and_label(&cluster);
    api_reports_settings_without_effect(&cluster);
    cluster.kubectl("delete pod web --now");
}

fn kubelet_settings_apply(cluster: &Cluster) {
    let node = "get --raw /api/v1/nodes/skiff-node/proxy";
    for command in ["exec web -- true", "attach web", "port-forward web :80"] {
        let error = cluster.try_kubectl(command).expect_err(command);
        assert!(error.contains("Debug endpoints are disabled"), "{command}: {error}");
    }
    for command in ["logs web".to_owned(), format!("{node}/logs/"), format!("{node}/configz")] {
        cluster.try_kubectl(&command).expect_err(&command);
    }
    assert!(cluster.kubectl(&format!("{node}/pods")).contains("PodList"));
    let quotas = cluster.inside(&format!(
        "cd /sys/fs/cgroup; cd cpu 2>/dev/null; find skiff-{} -path '*/pod*' \\( -name cpu.cfs_quota_us -o -name cpu.max \\) -exec cat {{}} +",
        cluster.name()
    ));
    let unlimited = |quota: &str| quota == "-1" || quota.starts_with("max");
    assert!(quotas.lines().count() >= 2 && quotas.lines().all(unlimited), "{quotas}");
    let resolver =
        cluster.inside(&format!("cat /proc/{}/root/etc/resolv.conf", cluster.container_process("web")));
    assert!(resolver.contains("corp.example"), "{resolver}");
}

fn proxy_follows_zone_and_label(cluster: &Cluster) {
    let uses_remote = || cluster.inside("nft list table ip skiff-proxy").contains("10.42.9.9");
    until(60, "a node without a zone uses every endpoint", uses_remote);
    cluster.kubectl("label node skiff-node topology.kubernetes.io/zone=east");
    until(60, "the endpoint in another zone is dropped", || !uses_remote());
    cluster.kubectl("label node skiff-node topology.kubernetes.io/zone=west --overwrite");
    until(60, "the endpoint in the same zone is used", uses_remote);
    cluster.kubectl("label service web service.kubernetes.io/service-proxy-name=other");
    until(60, "another proxy's Service has no rules", || !uses_remote());
}

fn api_reports_settings_without_effect(cluster: &Cluster) {
    cluster.kubectl("create deployment idle --image=none --replicas=0 --warnings-as-errors");
    let fc = r#"{"spec":{"volumes":[{"name":"v","fc":{"wwids":["w"]}}]}}"#;
    let ranges = "annotate service web service.beta.kubernetes.io/load-balancer-source-ranges";
    for (command, expected) in [
        (format!("run fc --image=none --overrides '{fc}'"), "Warning: spec.volumes[0].fc: not supported"),
        (
            format!(r#"patch deployment idle -p '{{"spec":{{"template":{fc}}}}}'"#),
            "Warning: spec.template.spec.volumes[0].fc: not supported",
        ),
        (format!("{ranges}=10.0.0.0/8"), "may only be used when `type` is 'LoadBalancer'"),
        (format!("{ranges}=10.0.0.0/8,office"), "\"office\": must be a valid CIDR"),
    ] {
        let error = cluster
            .try_kubectl(&format!("{command} --dry-run=server --warnings-as-errors"))
            .expect_err(&command);
        assert!(error.contains(expected), "{command}: {error}");
    }
}

#[test]
fn a_servers_node_keeps_its_name_when_the_hostname_changes() {
    let cluster = Cluster::start("hostname", Form::Server);
    let restart = |flags: &str| {
        cluster.kill_control_plane();
        cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
        cluster.wait_for_server();
    };
    cluster.inside("hostname shop");
    restart("--node-label restarted=yes");
    until(60, "a node has the label", || !cluster.kubectl("get nodes -l restarted -o name").is_empty());
    assert_eq!(cluster.kubectl("get nodes -o name"), "node/skiff-node");
    let log = std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    assert!(log.contains("--node-name sets another"), "{log}");

    restart("--node-name shop");
    cluster.api().wait_until_created::<Node>("shop");
}
