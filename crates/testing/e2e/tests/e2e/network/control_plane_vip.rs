//! `--control-plane-vip` on three servers without agents. The first machine is their client and their only node.

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::waiting::poll;
use crate::operations::stalls::slow_disk_command;

const VIP: &str = "172.30.0.100";
const SERVERS: [(&str, &str); 3] = [("one", "172.30.0.3"), ("two", "172.30.0.4"), ("three", "172.30.0.5")];
const SERVER_PROCESS: &str = "^[^ ]*skiff server --data-dir";
const ETCD_PROCESS: &str = "etcd --config-file";

struct ControlPlane<'a> {
    cluster: &'a Cluster,
    servers: [Neighbour<'a>; 3],
}

impl ControlPlane<'_> {
    /// Runs kubectl, which verifies the certificate for the address.
    fn kubectl(&self, address: &str, line: &str) -> Result<String, String> {
        let config = self.servers[0].data().join("server/cred/admin.kubeconfig");
        let server = format!("--kubeconfig {} --server https://{address}:6443", config.display());
        self.cluster.try_inside(&format!("out/bin/kubectl {server} --request-timeout 15s {line}"))
    }

    fn wait_for_success(&self, address: &str, line: &str) {
        until(120, &format!("{line} at {address}"), || self.kubectl(address, line).is_ok());
    }

    /// Waits until exactly one server has the address, and it is not `former`.
    fn wait_for_holder(&self, former: Option<usize>) -> usize {
        let holds = |index: &usize| {
            self.cluster.inside(&format!("ip -n {} address", SERVERS[*index].0)).contains(VIP)
        };
        let mut holders = Vec::new();
        let is_settled = poll(120, || {
            holders = (0..SERVERS.len()).filter(holds).collect();
            holders.len() == 1 && Some(holders[0]) != former
        });
        assert!(is_settled, "the holders after {former:?} are {holders:?}");
        holders[0]
    }

    fn signal(&self, server: usize, program: &str, signal: &str) {
        let process = self.cluster.process(&format!("{program} {}", self.servers[server].data().display()));
        self.cluster.inside(&format!("kill -{signal} {}", process.expect("it runs")));
    }
}

fn start_servers(cluster: &Cluster) -> ControlPlane<'_> {
    cluster.prepare();
    let servers = SERVERS.map(|(name, address)| Neighbour::connect(cluster, name, address));
    let plane = ControlPlane { cluster, servers };
    for (index, server) in plane.servers.iter().enumerate() {
        let role = if index == 0 {
            "--cluster-init".to_owned()
        } else {
            format!("--server https://{}:6443", SERVERS[0].1)
        };
        let flags =
            format!("{role} --token the-secret-of-this-cluster --disable-agent --control-plane-vip {VIP}");
        server.start(&[("server.log", format!("server --data-dir {} {flags}", server.data().display()))]);
        plane.wait_for_success(server.address, "get --raw /readyz");
    }
    plane
}

#[test]
fn the_address_stays_when_fsyncs_become_slow() {
    let cluster = Cluster::machine("vip-slow-disks", Form::Server);
    let plane = start_servers(&cluster);
    let holder = plane.wait_for_holder(None);

    let slow_disks = slow_disk_command("$(pgrep -d, -x etcd)");
    cluster.inside(&format!(
        "setsid --fork sh -c '{slow_disks}' >{}/strace.log 2>&1",
        cluster.state().display()
    ));
    let has_moved = poll(90, || plane.wait_for_holder(None) != holder);

    assert!(!has_moved);
    cluster.inside(&format!("grep 'etcd took' {}/*server.log", cluster.state().display()));
}

#[test]
fn the_address_moves_to_a_healthy_server_with_and_without_a_quorum() {
    let cluster = Cluster::machine("vip", Form::Server);
    let plane = start_servers(&cluster);
    an_agent_joins_and_keeps_services_off_the_address(&plane);

    let without_etcd = plane.wait_for_holder(None);
    plane.signal(without_etcd, ETCD_PROCESS, "STOP");
    let frozen = plane.wait_for_holder(Some(without_etcd));
    plane.wait_for_success(VIP, "get --raw /readyz");

    // From here on, etcd has no quorum.
    plane.signal(frozen, ETCD_PROCESS, "STOP");
    plane.signal(frozen, SERVER_PROCESS, "STOP");
    plane.wait_for_holder(Some(frozen));
    plane.wait_for_success(VIP, "get --raw /livez");
    plane.signal(frozen, SERVER_PROCESS, "CONT");

    let killed = plane.wait_for_holder(None);
    plane.signal(killed, SERVER_PROCESS, "KILL");
    plane.wait_for_holder(Some(killed));
    plane.wait_for_success(VIP, "get --raw /last-known/api/v1/nodes/skiff-node");
}

fn an_agent_joins_and_keeps_services_off_the_address(plane: &ControlPlane<'_>) {
    plane.wait_for_success(VIP, "get --raw /readyz");
    let agent = plane.cluster.server_arguments().replacen("server", "agent", 1);
    plane.cluster.start_skiff(
        "agent.log",
        &format!("{agent} --server https://{VIP}:6443 --token the-secret-of-this-cluster"),
    );
    plane.wait_for_success(VIP, "get node skiff-node");

    let expose =
        format!("expose service kubernetes --name rival --selector a=b --port 6443 --external-ip {VIP}");
    plane.kubectl(SERVERS[0].1, &expose).expect("a Service");
    plane.wait_for_success(VIP, "get events --field-selector reason=PortConflict | grep 'the API server'");
}

#[test]
fn a_bad_address_is_refused_before_anything_is_written() {
    let cluster = Cluster::machine("vip-refused", Form::Server);
    cluster.inside("ip address add 172.30.0.50/24 dev node0");
    for (value, expected) in [
        ("api.example", "must be an IP address"),
        ("fd00::1", "must be an IPv4 address"),
        (NODE, "this server's own address"),
        ("172.30.0.50", "already assigned to node0"),
        ("172.30.0.255", "not a host address"),
        ("192.0.2.1", "not a host address"),
        ("10.43.0.7", "is in --service-cidr"),
        ("172.30.0.100 --bind-address 172.30.0.2", "remove --bind-address"),
        ("172.30.0.100 --load-balancer-pool 172.30.0.96/28", "overlaps with --control-plane-vip"),
    ] {
        let server = format!("timeout 60 {} {}", binary().display(), cluster.server_arguments());
        let error = cluster.try_inside(&format!("{server} --control-plane-vip {value}")).expect_err(value);
        assert!(error.contains(expected) && error.contains("--control-plane-vip"), "{value}: {error}");
        assert!(!cluster.data().join("server").exists(), "{value}");
    }
}
