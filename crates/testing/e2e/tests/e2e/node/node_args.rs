//! `--kubelet-arg` and `--kube-proxy-arg` take effect on a real node.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

const DROP_IN: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: 50\n\
                       podPidsLimit: 1\nseccompDefault: true\ntlsMinVersion: VersionTLS13\nmakeIPTablesUtilChains: true\n";

const ARGS: &str = "--kubelet-arg pod-max-pids=77 --kubelet-arg streaming-connection-idle-timeout=1s \
                    --kubelet-arg kube-api-qps=9 --kube-proxy-arg nodeport-addresses=primary \
                    --kube-proxy-arg masquerade-all --kube-proxy-arg conntrack-udp-timeout=77s";

const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "skiff.local/busybox:1.35", command: [busybox, httpd, -f, -h, /etc]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
"#;

const INVALID_STATIC_POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: invalid}\n\
                                  spec: {containers: [{name: c, image: i, ports: [{containerPort: 70000}]}]}\n";

#[test]
fn kubelet_and_kube_proxy_args_take_effect() {
    let cluster = Cluster::machine("node-args", Form::Server);
    for (arg, expected) in [
        ("--kubelet-arg kubeconfig=/k", "use --server and --token"),
        ("--kube-proxy-arg proxy-mode=userspace", "unknown proxy mode"),
    ] {
        let line = format!("timeout 60 {} {} {arg}", binary().display(), cluster.server_arguments());
        let error = cluster.try_inside(&line).expect_err(arg);
        assert!(error.contains(expected), "{arg}: {error}");
    }
    let drop_ins = cluster.state().join("kubelet.d");
    let manifests = cluster.state().join("static");
    for (directory, name, text) in
        [(&drop_ins, "10.conf", DROP_IN), (&manifests, "p.yaml", INVALID_STATIC_POD)]
    {
        std::fs::create_dir(directory).expect("created");
        std::fs::write(directory.join(name), text).expect("written");
    }
    cluster.prepare();
    let paths = format!(
        "--kubelet-arg config-dir={} --kubelet-arg pod-manifest-path={}",
        drop_ins.display(),
        manifests.display()
    );
    cluster.start_skiff("server.log", &format!("{} {ARGS} {paths}", cluster.server_arguments()));
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(OBJECTS);
    cluster.api().wait_until_ready::<Pod>("web");
    kubelet_args_apply(&cluster);
    proxy_args_apply(&cluster);
    cluster.kubectl("delete pod web --now");
}

fn kubelet_args_apply(cluster: &Cluster) {
    let log = std::fs::read_to_string(cluster.data().join("agent/agent.log")).expect("a log");
    for expected in ["--kube-api-qps has no effect", "containerPort: Invalid value: 70000"] {
        assert!(log.contains(expected), "{expected}: {log}");
    }
    assert_eq!(cluster.get("node skiff-node")["status"]["capacity"]["pods"], "50");
    let status = cluster.inside(&format!("cat /proc/{}/status", cluster.container_process("web")));
    assert!(status.contains("Seccomp:\t2"), "{status}");
    let limits = cluster.inside(&format!(
        "cd /sys/fs/cgroup; cd pids 2>/dev/null; cat skiff-{}/kubepods/besteffort/pod*/pids.max",
        cluster.name()
    ));
    assert_eq!(limits.trim(), "77");
    let request = |version: &str| {
        cluster.try_inside(&format!("curl -skS --tls-max {version} https://{NODE}:10250/pods"))
    };
    assert!(request("1.3").expect("a response").contains("Unauthorized"));
    request("1.2").expect_err("below the minimum version");
    assert!(cluster.inside("iptables -S KUBE-FIREWALL").contains("127.0.0.0/8"));
    // Returns only because the idle stream is closed; the exit status depends on the client.
    let outcome = cluster.try_kubectl("exec web -- sh -c 'sleep 60; echo survived'");
    assert!(!format!("{outcome:?}").contains("Ok(\"survived"), "{outcome:?}");
}

fn proxy_args_apply(cluster: &Cluster) {
    let get = |address: &str| {
        cluster.try_inside(&format!("curl -sf --max-time 10 http://{address}:30080/hostname"))
    };
    until(60, "the node port responds on the primary address", || get(NODE).is_ok());
    cluster.inside("ip address add 192.0.2.9/32 dev lo");
    get("192.0.2.9").expect_err("not a primary address");
    let rules = cluster.inside("nft list chain ip skiff-proxy masquerade-out");
    assert!(rules.contains("ct original ip daddr 10.43.0.0/16 masquerade"), "{rules}");
    assert_eq!(cluster.inside("cat /proc/sys/net/netfilter/nf_conntrack_udp_timeout").trim(), "77");
}
