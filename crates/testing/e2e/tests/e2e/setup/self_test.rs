//! A node finds out what its machine breaks, and says so until it is repaired.

use std::path::Path;

use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::runtime::Runtime;
use crate::operations::stalls::{pod_with_volume, wait_for_explanation};
use crate::setup::system::use_private_directories;

const DENY_ALL: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, \
                        spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}";

pub fn wait_for_conditions(cluster: &Cluster, node: &str, expected: &str) {
    cluster.wait_for(
        180,
        &format!("node {node}"),
        ".status.conditions[?(@.status==\"True\")].type",
        |found| found == expected,
    );
}

/// Waits for a report that has this text, and in which all checks have passed.
pub fn wait_until_passed(data_dir: &Path, text: &str) {
    until(180, "the self-test has passed", || {
        let report = std::fs::read_to_string(data_dir.join("agent/self-test.json")).unwrap_or_default();
        report.contains(text) && report.matches("\"outcome\"").count() == report.matches("\"Passed\"").count()
    });
}

/// Installs a wrapper of `program` that fails while the returned file exists.
fn make_breakable(cluster: &mut Cluster, program: &str, arguments: &str) -> String {
    make_breakable_with(cluster, program, arguments, "kill -9 $$")
}

/// The wrapper runs the shell command `fault`, in which `$real` is the program.
pub fn make_breakable_with(cluster: &mut Cluster, program: &str, arguments: &str, fault: &str) -> String {
    let directory = cluster.state().join("programs");
    let switch = cluster.state().join(format!("broken-{program}")).display().to_string();
    let real = cluster.inside(&format!("command -v {program}"));
    let script = format!(
        "#!/bin/sh\nreal={real}\ncase $* in {arguments}) [ ! -e {switch} ] || {{ {fault}; }} ;; esac\nexec $real \"$@\""
    );
    cluster.inside(&format!("echo '{script}' | install -D /dev/stdin {}/{program}", directory.display()));
    cluster.prefer(&directory);
    switch
}

#[test]
fn a_node_that_starts_no_container_gets_no_pod_and_keeps_those_that_run() {
    let mut cluster =
        Cluster::machine("self-test-containers", Form::Server).with_runtime(Runtime::Containerd);
    let switch = make_breakable(&mut cluster, "runc", "*create*");
    cluster.inside(&format!("touch {switch}"));
    cluster.prepare();
    cluster.start_control_plane();
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart");
    wait_for_explanation(&cluster, "node/skiff-node", "a container does not start");

    cluster.inside(&format!("rm {switch}"));
    wait_for_conditions(&cluster, "skiff-node", "Ready");
    wait_until_passed(&cluster.data(), "a second pod");
    assert_eq!(cluster.inside("ip -brief link show type veth; pgrep -x pause; ls /run/netns"), "");
    cluster.apply(&pod_with_volume("resident", "skiff-node", "emptyDir: {}"));
    cluster.api().wait_until_ready::<Pod>("resident");

    cluster.inside(&format!("touch {switch}"));
    std::fs::remove_file(cluster.data().join("agent/self-test.json")).expect("a report");
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart Ready");
    cluster
        .wait_for(60, "node skiff-node", ".spec.taints[*].key", |keys| keys == "skiff.dev/pods-cannot-start");
    assert_eq!(cluster.get("node skiff-node")["spec"]["taints"][0]["effect"], "NoSchedule");
}

#[test]
fn a_sandbox_that_the_runtime_forgets_leaves_no_cgroup_or_process() {
    let mut cluster = Cluster::machine("self-test-forgotten", Form::Server).with_runtime(Runtime::Containerd);
    let forgotten = cluster.state().join("forgotten");
    // As when runc is killed before it has saved its state. Its second argument is that directory, and its last one the ID.
    let forget = format!(
        r#"for id; do :; done; $real "$@" && rm -r "$2/$id" && echo "$id" >>{}; exit 1"#,
        forgotten.display()
    );
    let switch = make_breakable_with(&mut cluster, "runc", "--root*create*", &forget);
    cluster.inside(&format!("touch {switch}"));
    cluster.prepare();
    cluster.start_control_plane();
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart");

    cluster.inside(&format!("rm {switch}"));
    wait_until_passed(&cluster.data(), "a second pod");

    let cgroups = cluster.inside(&cluster.find_cgroups("/*"));
    for id in std::fs::read_to_string(forgotten).expect("runc has created a sandbox").lines() {
        assert!(!cgroups.contains(id), "the cgroup of {id} is left:\n{cgroups}");
    }
    assert_eq!(cluster.inside("pgrep --full '^[^ ]*runc init' || true"), "");
}

#[test]
fn a_node_whose_runtime_comes_up_late_is_tested_before_it_is_ready() {
    let mut cluster = Cluster::machine("self-test-late", Form::Server).with_runtime(Runtime::Containerd);
    let runc = make_breakable(&mut cluster, "runc", "*create*");
    let containerd = make_breakable(&mut cluster, "containerd", "*--config*");
    cluster.inside(&format!("touch {runc} {containerd}"));
    cluster.prepare();
    cluster.start_control_plane();
    until(120, "the test is postponed", || cluster.data().join("agent/self-test.json").exists());

    cluster.inside(&format!("rm {containerd}"));
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart");
    assert_eq!(cluster.kubectl("get events --field-selector reason=NodeReady -o name"), "");
}

/// Fedora's directory of CNI plugins, LXC's `/proc/meminfo`, and Vagrant's one address for all machines.
#[test]
fn another_hosts_plugins_memory_and_shared_address_are_found() {
    let cluster = Cluster::machine("self-test-other-host", Form::Server).with_runtime(Runtime::Containerd);
    let meminfo = cluster.state().join("meminfo").display().to_string();
    cluster.inside(&format!(
        "set -e; mount -t tmpfs own /usr/libexec; mkdir /usr/libexec/cni; \
         mount --bind /usr/lib/cni /usr/libexec/cni; mount -t tmpfs own /usr/lib/cni; \
         sed -E 's/^(Mem[A-Za-z]+:).*/\\1 1048576 kB/' /proc/meminfo >{meminfo}; mount --bind {meminfo} /proc/meminfo"
    ));
    cluster.begin();
    wait_until_passed(&cluster.data(), "a second pod");

    let quota = cluster.kubectl("get --raw /metrics | sed -n 's/^skiff_store_quota_bytes //p'");
    assert_eq!(quota.parse(), Ok(f64::from(256 << 20)));

    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: twin}}, spec: {{podCIDR: 10.42.9.0/24}}, \
         status: {{addresses: [{{type: InternalIP, address: {NODE}}}], conditions: [{{type: Ready, status: 'True'}}]}}}}"
    ));
    std::fs::remove_file(cluster.data().join("agent/self-test.json")).expect("a report");
    wait_for_explanation(&cluster, "node/skiff-node", "node twin has this node's address");
}

#[test]
fn a_hardened_machine_is_told_about_noexec_and_forwarding_but_may_drop_input() {
    let cluster = Cluster::machine("self-test-hardened", Form::Server).with_runtime(Runtime::Builtin);
    cluster.prepare();
    let data = cluster.data().display().to_string();
    cluster.inside(&format!(
        "mount -o bind,noexec {data} {data} && iptables -A INPUT -i lo -j ACCEPT && iptables -P INPUT DROP"
    ));

    let report =
        cluster.inside(&format!("! {} check-config {}", binary().display(), cluster.server_arguments()));
    assert!(report.contains("mounted with noexec"), "{report}");
    cluster.start_control_plane();
    wait_for_conditions(&cluster, "skiff-node", "PodsCannotStart ProcessProblem");
    wait_for_explanation(&cluster, "node/skiff-node", "it reports ProcessProblem");
    wait_for_explanation(&cluster, "node/skiff-node", "mounted with noexec");

    cluster.inside(&format!("mount -o remount,bind,exec {data}"));
    wait_until_passed(&cluster.data(), "the API server");

    // The agent cannot restore a sysctl that is read-only.
    let forwarding = "/proc/sys/net/ipv4/ip_forward";
    let off = cluster.state().join("off").display().to_string();
    cluster.inside(&format!("echo 0 >{off} && mount -o bind,ro {off} {forwarding}"));
    wait_for_explanation(&cluster, "node/skiff-node", "net.ipv4.ip_forward is off and cannot be restored");
    cluster.inside(&format!("umount {forwarding}"));
    wait_for_conditions(&cluster, "skiff-node", "Ready");
}

#[test]
fn rules_are_written_beside_a_newer_nfts_set_and_later_failures_are_reported() {
    let mut cluster = Cluster::machine("self-test-rules", Form::Server);
    let switch = make_breakable(&mut cluster, "nft", "-f*");
    cluster.inside("nft add table inet other && python3 crates/testing/e2e/tests/e2e/setup/newer_set.py");
    cluster.begin();
    wait_until_passed(&cluster.data(), "its Service");

    cluster.inside(&format!("touch {switch}"));
    cluster.apply(DENY_ALL);
    wait_for_conditions(&cluster, "skiff-node", "PacketRulesProblem Ready");
    wait_for_explanation(&cluster, "node/skiff-node", "nft was ended by signal 9");

    cluster.inside(&format!("rm {switch}"));
    wait_for_conditions(&cluster, "skiff-node", "Ready");

    let (skiff, data) = (binary(), cluster.data());
    use_private_directories(&cluster);
    cluster.inside(&format!(
        "{} stop --data-dir {} --cgroup-root /skiff-{}",
        skiff.display(),
        data.display(),
        cluster.name()
    ));
    assert!(!cluster.inside("nft list chains").contains("table ip skiff"));
}

#[test]
fn a_firewall_and_a_small_mtu_are_found_but_a_default_deny_policy_is_no_failure() {
    let cluster = Cluster::start_with_vxlan("self-test-network");
    wait_until_passed(&cluster.data(), "DNS at");
    cluster.apply(DENY_ALL);

    let worker = Neighbour::connect(&cluster, "worker", "172.30.0.3");
    let nft = |rules: &str| cluster.inside(&format!("ip netns exec worker nft '{rules}'"));
    nft(
        "table inet wall { chain input { type filter hook input priority 0; policy drop; udp dport 8472 udp length > 1300 drop; \
         iifname { lo, eth0 } accept; }; }",
    );
    let agent = format!(
        "agent --server https://{NODE}:6443 --token-file {}/server/node-token --data-dir {} --cgroup-root {}",
        cluster.data().display(),
        worker.data().display(),
        worker.cgroup()
    );
    worker.start(&[("agent.log", agent)]);

    wait_for_conditions(&cluster, "worker", "PodNetworkProblem Ready");
    for phrase in ["does not reach DNS", "ip saddr 10.42.0.0/16 accept", "those of 1450 bytes do not"] {
        wait_for_explanation(&cluster, "node/worker", phrase);
    }

    nft("delete table inet wall");
    wait_until_passed(&worker.data(), "packets of 1450 bytes from a pod reach skiff-node");
    wait_for_conditions(&cluster, "worker", "Ready");
    until(30, "the policy's exceptions are gone", || !nft("list ruleset").contains("self-test"));
}
