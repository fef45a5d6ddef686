//! Between its self-tests, a node repairs the kernel's state, and reports what makes real pods fail.

use k8s_openapi::api::core::v1::Pod;

use super::self_test::{make_breakable_with, wait_for_conditions, wait_until_passed};
use crate::harness::machine::{Cluster, Form, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::runtime::Runtime;
use crate::operations::stalls::wait_for_explanation;

const SERVICE: &str = "---\n{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}";

/// A web server. `spec` and `container` are further fields, each followed by a comma.
fn pod(namespace: &str, name: &str, spec: &str, container: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}}}, \
         spec: {{{spec} nodeName: skiff-node, terminationGracePeriodSeconds: 0, containers: [{{{container} name: c, \
         image: 'skiff.local/busybox:1.35', args: [httpd, -f, -h, /etc]}}]}}}}\n"
    )
}

fn run_pod(cluster: &Cluster, name: &str) {
    cluster.apply(&pod("default", name, "", ""));
    cluster.api().wait_until_ready::<Pod>(name);
}

fn create_namespace(cluster: &Cluster, name: &str) {
    cluster.kubectl(&format!("create namespace {name}"));
    until(60, "it has a service account", || {
        cluster.try_kubectl(&format!("get -n {name} sa default")).is_ok()
    });
}

fn wait_until_service_works(cluster: &Cluster, after: &str) {
    until(90, &format!("a pod reaches a Service after {after}"), || {
        cluster
            .try_kubectl("exec client -- busybox timeout 2 wget -qO- http://web/hostname")
            .is_ok_and(|name| name == "web")
    });
}

fn wait_for_taints(cluster: &Cluster, expected: &str) {
    cluster.wait_for(60, "node skiff-node", ".spec.taints[*].key", |keys| keys == expected);
}

/// Tests that symptoms ask for are minutes apart.
fn wait_for_message(cluster: &Cluster, phrase: &str) {
    cluster.wait_for(240, "node skiff-node", ".status.conditions[*].message", |all| all.contains(phrase));
}

fn repeat_self_test(cluster: &Cluster) {
    std::fs::remove_file(cluster.data().join("agent/self-test.json")).expect("a report");
}

#[test]
fn the_bridge_and_the_sysctls_are_repaired_without_a_restart_of_pods() {
    const SYSCTLS: &str = "net.ipv4.ip_forward net.ipv4.conf.all.route_localnet \
                           net.netfilter.nf_conntrack_tcp_timeout_close_wait";
    let cluster = Cluster::start("repaired-network", Form::Server);
    cluster.apply(SERVICE);
    run_pod(&cluster, "web");
    run_pod(&cluster, "client");
    wait_until_service_works(&cluster, "the start");

    // The new bridge must not depend on this.
    cluster.inside("sysctl -w net.bridge.bridge-nf-call-iptables=0");
    let values = || cluster.inside(&format!("sysctl {SYSCTLS}"));
    let before = values();
    cluster
        .inside(&format!("ip link delete skiff-pods && for name in {SYSCTLS}; do sysctl -w $name=0; done"));
    until(60, "the sysctls are restored", || values() == before);
    wait_until_service_works(&cluster, "the bridge was deleted");

    assert_eq!(cluster.get("pod web")["status"]["containerStatuses"][0]["restartCount"], 0);
    wait_for_conditions(&cluster, "skiff-node", "Ready");
}

#[test]
fn pods_whose_ports_were_lost_get_them_back_or_a_new_sandbox() {
    let cluster = Cluster::machine("lost-ports", Form::Server).with_runtime(Runtime::Containerd);
    cluster.begin();
    cluster.apply(SERVICE);
    run_pod(&cluster, "web");
    run_pod(&cluster, "client");
    wait_until_service_works(&cluster, "the start");

    let for_each_port = |command: &str| {
        cluster.inside(&format!(
            "for port in $(ip -brief link show master skiff-pods | cut -d@ -f1); do ip link {command}; done"
        ))
    };
    for_each_port("set $port alias '' nomaster");
    wait_until_service_works(&cluster, "ports without a mark were detached");
    assert_eq!(cluster.get("pod web")["status"]["containerStatuses"][0]["restartCount"], 0);

    for_each_port("delete $port");
    wait_until_service_works(&cluster, "the ports were deleted");

    // Only a Service that is backed by a pod shows this rule.
    cluster.inside(
        "nft 'table ip wall { chain forward { type filter hook forward priority 0; ct status dnat drop; }; }'",
    );
    wait_for_explanation(&cluster, "node/skiff-node", "does not reach a pod through a Service");
}

#[test]
fn a_full_or_read_only_directory_taints_the_node_until_it_is_repaired() {
    let cluster = Cluster::machine("unwritable", Form::Server);
    cluster.inside("mkdir -p /var/log/pods && mount -t tmpfs -o nr_inodes=50 small /var/log/pods");
    cluster.begin();
    run_pod(&cluster, "resident");

    cluster.inside("for n in $(seq 50); do touch /var/log/pods/old-$n || break; done");
    cluster.apply(&pod("default", "late", "", ""));
    wait_for_taints(&cluster, "skiff.dev/pods-cannot-start");
    wait_for_explanation(&cluster, "node/skiff-node", "a pod gets no log or volume");
    wait_for_explanation(&cluster, "pod/late", "failed to create /var/log/pods/default_late_");
    wait_for_explanation(&cluster, "pod/late", "its node skiff-node cannot start pods");

    cluster.inside("rm /var/log/pods/old-*");
    cluster.api().wait_until_ready::<Pod>("late");
    wait_for_conditions(&cluster, "skiff-node", "Ready");

    // No pod fails this time.
    let pods = cluster.data().join("agent/pods").display().to_string();
    cluster.inside(&format!("mount --rbind {pods} {pods} && mount -o remount,bind,ro {pods}"));
    wait_for_explanation(&cluster, "node/skiff-node", "agent/pods: Read-only file system");
    cluster.inside(&format!("mount -o remount,bind,rw {pods}"));
    wait_for_taints(&cluster, "");
}

#[test]
fn real_pods_outweigh_a_self_test_that_passes_but_one_teams_do_not() {
    let mut cluster = Cluster::machine("real-pods", Form::Server).with_runtime(Runtime::Containerd);
    let refuse_real_pods = r#"for path; do [ ! -f "$path/config.json" ] || grep -q self-test "$path/config.json" || exit 1; done"#;
    let switch = make_breakable_with(&mut cluster, "runc", "*create*", refuse_real_pods);
    cluster.begin();
    create_namespace(&cluster, "other");

    for namespace in ["default", "other"] {
        let sysctl = "securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: wrong}]},";
        cluster.apply(&pod(namespace, "sysctl", sysctl, ""));
        cluster.apply(&pod(namespace, "command", "", "command: [missing],"));
        cluster.apply(&pod(namespace, "memory", "", "resources: {limits: {memory: 8Ki}},"));
    }
    wait_for_explanation(&cluster, "pod/command", "missing");

    // The broken pods are older, so they would have had their effect by the time that this one has.
    cluster.inside(&format!("touch {switch}"));
    cluster.apply(&pod("default", "plain", "", ""));
    wait_for_conditions(&cluster, "skiff-node", "ContainerProblem Ready");
    wait_for_taints(&cluster, "");

    cluster.apply(&pod("other", "plain", "", ""));
    wait_for_taints(&cluster, "skiff.dev/pods-cannot-start");
    wait_for_explanation(&cluster, "node/skiff-node", "pods keep failing to start");
    repeat_self_test(&cluster);
    wait_until_passed(&cluster.data(), "a pod through a Service");
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart Ready");

    cluster.inside(&format!("rm {switch}"));
    run_pod(&cluster, "after");
    wait_for_conditions(&cluster, "skiff-node", "Ready");
}

#[test]
fn a_self_test_that_never_finishes_is_reported() {
    let mut cluster = Cluster::machine("hung-test", Form::Server).with_runtime(Runtime::Containerd);
    let switch = cluster.state().join("broken-runc").display().to_string();
    make_breakable_with(
        &mut cluster,
        "runc",
        "*create*",
        &format!("while [ -e {switch} ]; do sleep 1; done"),
    );
    cluster.begin();

    cluster.inside(&format!("touch {switch}"));
    repeat_self_test(&cluster);
    cluster.wait_for(300, "node skiff-node", ".status.conditions[*].reason", |reasons| {
        reasons.contains("SelfTestPostponed")
    });
    wait_for_taints(&cluster, "skiff.dev/pods-cannot-start");

    cluster.inside(&format!("rm {switch}"));
    wait_for_conditions(&cluster, "skiff-node", "Ready");
}

#[test]
fn a_node_notices_between_its_tests_what_breaks_running_pods() {
    let cluster = Cluster::start("between-tests", Form::Server);
    let _router = Neighbour::connect(&cluster, "router", "172.30.0.1");
    run_pod(&cluster, "resident");
    repeat_self_test(&cluster);
    wait_until_passed(&cluster.data(), "a pod reaches 172.30.0.1, outside of the machine");

    // The class has no pod, so a failure of this test leaves nothing frozen. The second path is that of cgroup v2.
    let freeze = |v1: &str, v2: u8| {
        let class = format!("skiff-{}/kubepods/burstable", cluster.name());
        cluster.inside(&format!(
            "if cd /sys/fs/cgroup/freezer; then mkdir -p {class} && echo {v1} >{class}/freezer.state; \
             else echo {v2} >/sys/fs/cgroup/{class}/cgroup.freeze; fi"
        ));
    };
    cluster.inside("nft 'table inet wall { chain input { type filter hook input priority 0; tcp dport 10250 reject; }; }'");
    freeze("FROZEN", 1);
    cluster.wait_for(240, "node skiff-node", ".status.conditions[*].type", |types| {
        types.contains("KubeletUnreachable")
    });
    wait_for_explanation(&cluster, "node/skiff-node", "is frozen, so Burstable pods neither run nor start");
    wait_for_explanation(&cluster, "node/skiff-node", "Allow TCP port 10250");
    wait_for_taints(&cluster, "");

    // The kernel announces no change of this sysctl, and the pod has no probe. It accepts its own connections, as in a mesh.
    cluster.inside(
        "for pid in $(pgrep -f 'http[d] -f'); do nsenter -t $pid -n nft \
         'table ip mesh { chain out { type nat hook output priority -100; tcp dport 53 redirect to :80; }; }'; done",
    );
    cluster.inside("sysctl -w net.ipv4.conf.skiff-pods.arp_ignore=8");
    cluster.inside("for pid in $(pgrep -f 'http[d] -f'); do nsenter -t $pid -n ip neigh flush all; done");
    wait_for_message(&cluster, "a pod does not reach DNS");

    freeze("THAWED", 0);
    cluster.inside("sysctl -w net.ipv4.conf.skiff-pods.arp_ignore=0 && nft delete table inet wall");
    cluster.inside(
        "nft 'table ip wall { chain forward { type filter hook forward priority 0; oifname node0 drop; }; }'",
    );
    wait_for_message(&cluster, "a pod does not reach 172.30.0.1");

    cluster.inside("nft delete table ip wall");
    wait_for_conditions(&cluster, "skiff-node", "Ready");
}
