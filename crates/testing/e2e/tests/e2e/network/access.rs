//! Who reaches pods and Services, what else a node forwards, and which addresses a pod may send from.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Pod;

use super::shared_network::{NEIGHBOURS, addresses, in_pod, pod, reaches, start, wait_until_reached};
use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::runtime::Runtime;
use crate::setup::system::use_private_directories;

const NODE_V6: &str = "fd00:30::2";
const DUAL_STACK: &str = "--cluster-cidr 10.42.0.0/16,fd00:42::/56";
const STRANGER: &str = "ip netns exec stranger";
const NEAR: &str = "ip netns exec near";
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  ipFamilyPolicy: PreferDualStack
  externalIPs: [203.0.113.80]
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
";
/// The shape of what ufw and Docker leave in `FORWARD`.
const FIREWALLS: &str = "set -e
    for tables in iptables ip6tables; do
        for chain in DOCKER-USER ufw-before-forward ufw-reject-forward; do $tables -N $chain; $tables -A FORWARD -j $chain; done
        $tables -A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
        $tables -P FORWARD DROP
    done";

/// Adds a machine on the node's link that routes everything through the node.
fn connect_guest(cluster: &Cluster, name: &str, number: u8) {
    cluster.inside(&format!(
        "set -e; ip netns add {name}; ip link add to-{name} up master node0 type veth peer name eth0 netns {name}
         in='ip -n {name}'; $in link set eth0 up
         $in address add 172.30.0.{number}/24 dev eth0; $in address add fd00:30::{number}/64 dev eth0 nodad
         $in route add default via {NODE}; $in route add default via {NODE_V6}"
    ));
}

fn serve_on(cluster: &Cluster, name: &str) {
    cluster.start_program(
        "hosts.log",
        &format!("exec ip netns exec {name} python3 -m http.server -b :: -d /proc/sys/fs 80"),
    );
}

fn pod_on(node: &str, name: &str, ports: &str) -> String {
    pod(name, ports).replace("\nspec:\n", &format!("\nspec:\n  nodeName: {node}\n"))
}

fn endpoints(addresses: &[String], port: u16) -> Vec<SocketAddr> {
    addresses.iter().map(|address| SocketAddr::new(address.parse().expect("an address"), port)).collect()
}

/// Those of `targets` that accept a TCP connection. All are tried at once.
fn accepting(cluster: &Cluster, from: &str, targets: &[SocketAddr]) -> Vec<SocketAddr> {
    let attempt = |target: &SocketAddr| {
        format!(
            "{from} timeout 2 bash -c ': </dev/tcp/{}/{}' && echo '{target}' & ",
            target.ip(),
            target.port()
        )
    };
    let reached = cluster.inside(&(targets.iter().map(attempt).collect::<String>() + "wait"));
    reached.lines().map(|line| line.parse().expect("an address")).collect()
}

fn wait_until_all_accept(cluster: &Cluster, from: &str, targets: &[SocketAddr]) {
    until(60, &format!("`{from}` reaches {targets:?}"), || {
        accepting(cluster, from, targets).len() == targets.len()
    });
}

/// The addresses of the pod `web`, of its Service and of the cluster DNS.
fn unpublished(cluster: &Cluster) -> Vec<SocketAddr> {
    let mut all = endpoints(&addresses(cluster, "pod web", ".status.podIPs[*].ip"), 80);
    all.extend(endpoints(&addresses(cluster, "service web", ".spec.clusterIPs[*]"), 80));
    all.extend(endpoints(
        &addresses(cluster, "--namespace kube-system service kube-dns", ".spec.clusterIPs[*]"),
        53,
    ));
    all
}

fn restart(cluster: &Cluster, arguments: &str) {
    let agent = cluster.process("skiff agent --data-dir [^ ]*/data ").expect("an agent");
    cluster.kill_control_plane();
    start(cluster, arguments);
    cluster.wait_for_end(&agent);
}

fn join(cluster: &Cluster, worker: &Neighbour<'_>, node_ip: &str) {
    let agent = format!(
        "agent --server https://{NODE}:6443 --token-file {}/server/node-token --data-dir {} --cgroup-root {} --node-ip {node_ip}",
        cluster.data().display(),
        worker.data().display(),
        worker.cgroup()
    );
    worker.start(&[("agent.log", agent)]);
}

#[test]
fn a_stranger_reaches_only_what_is_published_and_the_host_is_no_router() {
    let cluster = Cluster::machine("access", Form::Server);
    use_private_directories(&cluster);
    cluster.inside("sysctl -w net.ipv4.ip_forward=0 net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0");
    cluster.inside(&format!("{NEIGHBOURS}; ip address add {NODE_V6}/64 dev node0 nodad"));
    connect_guest(&cluster, "stranger", 9);
    connect_guest(&cluster, "vm", 8);
    serve_on(&cluster, "vm");
    serve_on(&cluster, "far");
    cluster.inside("sysctl -w net.ipv4.conf.far.forwarding=1");

    cluster.prepare();
    let arguments = cluster.server_arguments().replace(NODE, &format!("{NODE},{NODE_V6}"));
    let arguments = format!("{arguments} {DUAL_STACK} --flannel-backend vxlan");
    start(&cluster, &arguments);
    cluster
        .apply(&[SERVICE, &pod("web", "{containerPort: 80, hostPort: 8080}"), &pod("client", "")].concat());
    cluster.api().wait_until_all_ready::<Pod>();

    let client = in_pod(&cluster, "client");
    let private = unpublished(&cluster);
    let vm = endpoints(&["172.30.0.8", "fd00:30::8"].map(String::from), 80);
    let node = [NODE, NODE_V6].map(String::from);
    let mut published = [endpoints(&node, 30080), endpoints(&node, 8080)].concat();
    published.push(([203, 0, 113, 80], 80).into());
    let only_the_published_is_reached = |after: &str| {
        wait_until_all_accept(&cluster, STRANGER, &[&published[..], &vm].concat());
        wait_until_all_accept(&cluster, &client, &[&private[..], &vm].concat());
        wait_until_all_accept(&cluster, "", &private);
        assert_eq!(accepting(&cluster, STRANGER, &private), [], "{after}");
        assert_eq!(accepting(&cluster, NEAR, &[&private[..], &vm].concat()), [], "{after}");
    };
    only_the_published_is_reached("the start");
    vxlan_is_for_nodes(&cluster, &private[0].ip().to_string());
    later_networks_are_forwarded(&cluster);

    // A link's own switch lets its network reach others, and not the reverse.
    wait_until_reached(&cluster, "ip netns exec far", &["172.30.0.8"], 80);
    wait_until_reached(&cluster, "", &["198.51.100.2"], 80);
    assert!(!reaches(&cluster, NEAR, "198.51.100.2", 80));

    cluster.inside("nft flush ruleset");
    only_the_published_is_reached("a flush");

    // The firewall accepts all that goes to the pods' bridge, and nothing on the host's own.
    cluster.inside(FIREWALLS);
    only_the_published_is_reached("firewalls were added");

    // The agent stays down, and its rules stay.
    cluster.kill_control_plane();
    cluster.kill_nine("skiff agent");
    only_the_published_is_reached("the agent was killed");

    cluster.inside("iptables -P FORWARD ACCEPT && ip6tables -P FORWARD ACCEPT");
    start(&cluster, &format!("{arguments} --allow-routing-from 172.30.0.9,fd00:30::/64"));
    wait_until_all_accept(&cluster, STRANGER, &private);
    assert_eq!(accepting(&cluster, NEAR, &[&private[..], &vm].concat()), [], "a restart");

    let (skiff, data) = (binary(), cluster.data());
    cluster.inside(&format!(
        "{} stop --data-dir {} --cgroup-root /skiff-access",
        skiff.display(),
        data.display()
    ));
    assert!(!cluster.inside("nft list ruleset").contains("skiff"));
    assert_eq!(cluster.inside("sysctl -n net.ipv4.ip_forward net.ipv6.conf.all.forwarding"), "0\n0");
}

/// The stranger has a VXLAN link to the node, which works only while a Node has its address.
fn vxlan_is_for_nodes(cluster: &Cluster, web: &str) {
    cluster.inside(&format!(
        "set -e; in='ip -n stranger'; $in link add overlay up type vxlan id 1 remote {NODE} dstport 8472
         $in route add {web} dev overlay src 172.30.0.9
         $in neighbour add {web} lladdr $(ip -brief link show skiff-vxlan | awk '{{ print $3 }}') dev overlay
         {STRANGER} sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0
         sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.skiff-vxlan.rp_filter=0"
    ));
    assert!(!reaches(cluster, STRANGER, web, 80), "a single node admits no VXLAN");

    cluster.apply("{apiVersion: v1, kind: Node, metadata: {name: stranger}}");
    let status = r#"{"status": {"addresses": [{"type": "ExternalIP", "address": "172.30.0.9"}]}}"#;
    cluster.kubectl(&format!("patch node stranger --subresource status --type merge --patch '{status}'"));
    wait_until_reached(cluster, STRANGER, &[web], 80);

    // A pod's packets to that port would leave with its node's address.
    let seen = "table ip seen { chain in { type filter hook prerouting priority 0; udp dport 8472 @th,96,24 1 counter; }; }";
    cluster.inside(&format!("{STRANGER} nft '{seen}'"));
    let send = "bash -c 'printf \"\\10\\0\\0\\0\\0\\0\\1\\0\" >/dev/udp/172.30.0.9/8472'";
    cluster.inside(&format!("{} {send} && {send}", in_pod(cluster, "client")));
    let counted = cluster.inside(&format!("{STRANGER} nft list table ip seen"));
    assert!(counted.contains("packets 1 "), "only the node's own packet arrives: {counted}");

    cluster.kubectl("delete node stranger");
    until(60, "a deleted node is shut out", || !reaches(cluster, STRANGER, web, 80));
    cluster.inside("ip -n stranger link delete overlay");
}

/// A VPN or a container engine that starts after the node has a link of its own, or masquerades.
fn later_networks_are_forwarded(cluster: &Cluster) {
    cluster.inside(
        "set -e; ip netns add vpn; ip link add vpn0 up type veth peer name eth0 netns vpn; ip address add 100.64.0.1/24 dev vpn0
         in='ip -n vpn'; $in link set eth0 up; $in address add 100.64.0.2/24 dev eth0; $in route add default via 100.64.0.1",
    );
    wait_until_reached(cluster, "ip netns exec vpn", &["172.30.0.8"], 80);
    cluster.inside("ip link delete vpn0");

    cluster.inside("iptables -t nat -A POSTROUTING -s 192.0.2.0/24 -j MASQUERADE");
    wait_until_reached(cluster, NEAR, &["172.30.0.8"], 80);
    cluster.inside("iptables -t nat -D POSTROUTING -s 192.0.2.0/24 -j MASQUERADE");
}

/// Without IPv6 that takes no `nft`, whose listing therefore checks Skiff's own encoding of the elements.
fn a_further_pod_joins_the_sets_of_bound_ports(cluster: &Cluster) {
    cluster.apply(&pod_on("skiff-node", "further", ""));
    cluster.api().wait_until_all_ready::<Pod>();

    let address = addresses(cluster, "pod further", ".status.podIPs[*].ip").remove(0);
    let link = cluster.inside(&format!("ip -oneline link show | grep ' {address}$'"));
    let port = link.split([' ', '@']).nth(1).expect("a name");
    let mac = link.split(' ').nth_back(1).expect("its owner's MAC address");

    let own_mac = format!("\"{port}\" . {mac}");
    let own_ip = format!("\"{port}\" . {address}");
    for (set, element) in [("ports", port), ("macs", mac), ("own-macs", &own_mac), ("own-ip", &own_ip)] {
        let listed = cluster.inside(&format!("nft list set bridge skiff-pod-addresses {set}"));
        assert!(listed.contains(element), "{element}: {listed}");
    }
}

#[test]
fn direct_routes_admit_nodes_at_any_address_and_a_router_stays_one() {
    let cluster = Cluster::machine("access-direct", Form::Server);
    cluster.inside(&format!(
        "{NEIGHBOURS}; ip address add {NODE_V6}/64 dev node0 nodad; sysctl -w net.ipv4.ip_forward=1"
    ));
    connect_guest(&cluster, "stranger", 9);
    serve_on(&cluster, "far");

    cluster.prepare();
    let arguments = format!("{} --flannel-backend host-gw", cluster.server_arguments());
    start(&cluster, &arguments);

    // The kernel sends and masquerades from the link's first address, which is not the Node's.
    let worker = Neighbour::connect(&cluster, "worker", "172.30.0.3");
    cluster.inside("ip -n worker address add 172.30.0.4/24 dev eth0");
    join(&cluster, &worker, "172.30.0.4");
    cluster.apply(&[SERVICE, &pod_on("skiff-node", "web", "")].concat());
    cluster.api().wait_until_all_ready::<Pod>();
    a_further_pod_joins_the_sets_of_bound_ports(&cluster);

    let private = unpublished(&cluster);
    let node_ports = endpoints(&[NODE, "172.30.0.4"].map(String::from), 30080);
    let only_the_published_is_reached = || {
        wait_until_all_accept(&cluster, "ip netns exec worker", &private);
        wait_until_all_accept(&cluster, STRANGER, &node_ports);
        assert_eq!(accepting(&cluster, STRANGER, &private), []);
    };
    only_the_published_is_reached();
    wait_until_reached(&cluster, NEAR, &["198.51.100.2"], 80);

    // Nor does the other node lead there.
    cluster.inside("ip -n stranger route add 10.42.0.0/15 via 172.30.0.4");
    only_the_published_is_reached();
    cluster.inside("ip -n stranger route delete 10.42.0.0/15");

    restart(&cluster, &format!("{arguments} --kube-proxy-arg proxy-mode=iptables"));
    until(60, "the other mode is in use", || cluster.inside("iptables-save").contains("--dport 30080"));
    only_the_published_is_reached();

    // An agent takes the flag from its server.
    restart(&cluster, &format!("{arguments} --allow-routing-from 172.30.0.9"));
    cluster.inside("ip -n stranger route add 10.42.0.0/15 via 172.30.0.4");
    wait_until_all_accept(&cluster, STRANGER, &private[1..]);
}

#[test]
fn a_pod_of_the_builtin_runtime_sends_only_from_its_own_addresses() {
    pods_send_only_from_their_own_addresses("forged-builtin", Runtime::Builtin);
}

#[test]
fn a_pod_of_containerd_sends_only_from_its_own_addresses() {
    pods_send_only_from_their_own_addresses("forged-containerd", Runtime::Containerd);
}

#[test]
fn a_pod_of_an_external_runtime_sends_only_from_its_own_addresses() {
    pods_send_only_from_their_own_addresses("forged-external", Runtime::Unset);
}

/// Starts a containerd as its administrator would, and returns the flag for it.
fn start_external_runtime(cluster: &Cluster) -> String {
    use_private_directories(cluster);
    let directory = cluster.state().display();
    let config = format!(
        r#"version = 2
           root = "{directory}/containerd"
           [plugins."io.containerd.grpc.v1.cri"]
           sandbox_image = "skiff.local/pause:1"
           restrict_oom_score_adj = true
           containerd.snapshotter = "native"
           cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{directory}/net.d" }}"#
    );
    std::fs::write(cluster.state().join("containerd.toml"), config).expect("a file");
    cluster.start_program("containerd.log", &format!("exec containerd --config {directory}/containerd.toml"));
    until(60, "containerd listens", || cluster.try_inside("ctr version").is_ok());
    "--container-runtime-endpoint unix:///run/containerd/containerd.sock".to_owned()
}

fn pods_send_only_from_their_own_addresses(name: &str, runtime: Runtime) {
    let cluster = Cluster::machine(name, Form::Server).with_runtime(runtime);
    cluster.inside("sysctl -w net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0");
    cluster.inside(&format!("ip address add {NODE_V6}/64 dev node0 nodad"));
    cluster.prepare();
    let mut arguments = cluster.server_arguments().replace(NODE, &format!("{NODE},{NODE_V6}"));
    if runtime == Runtime::Unset {
        arguments = format!("{arguments} {}", start_external_runtime(&cluster));
    }
    start(&cluster, &format!("{arguments} {DUAL_STACK}"));
    let names = ["client", "web", "third"];
    cluster.apply(&(SERVICE.to_owned() + &names.map(|name| pod(name, "")).concat()));
    cluster.api().wait_until_all_ready::<Pod>();

    let [client, web, _] = names.map(|name| in_pod(&cluster, name));
    let identities = names.map(|name| {
        let mac = cluster
            .inside(&format!("{} ip -brief link show eth0 | awk '{{ print $3 }}'", in_pod(&cluster, name)));
        [addresses(&cluster, &format!("pod {name}"), ".status.podIPs[*].ip"), vec![mac]].concat()
    });
    let forgery_fails = || forged_frames_are_dropped(&cluster, &client, &web, &identities);
    assert_eq!(forgery_fails(), Ok(()));
    // Replies through a Service need the bridge's own option, since the host filters no bridges.
    wait_until_all_accept(&cluster, &client, &unpublished(&cluster));

    cluster.inside("nft delete table bridge skiff-pod-addresses");
    until(60, "the table is restored", || forgery_fails().is_ok());

    // The ports are as the previous release leaves them.
    cluster.kill_control_plane();
    cluster.kill_nine("skiff agent");
    cluster.inside(
        "nft flush ruleset; for port in $(ip -brief link show master skiff-pods | cut -d@ -f1); do ip link set $port alias ''; done",
    );
    let unguarded = forgery_fails().expect_err("nothing stops the frames");
    assert!(
        unguarded.contains("{ 1, 2, 3, 4, 5, 6, 104, 106 }") && unguarded.contains("2 neighbours"),
        "{unguarded}"
    );
    start(&cluster, &format!("{arguments} {DUAL_STACK}"));
    until(60, "running pods are bound", || forgery_fails().is_ok());

    cluster.kubectl("delete pods --all");
    until(60, "the tables are gone", || !cluster.inside("nft list tables").contains("skiff-pod-addresses"));
}

/// `identities` are the addresses of the sender, the receiver and a third pod. The error says what the receiver has got.
fn forged_frames_are_dropped(
    cluster: &Cluster,
    sender: &str,
    receiver: &str,
    identities: &[Vec<String>; 3],
) -> Result<(), String> {
    let [own, _, third] = identities;
    let seen = "table inet seen; delete table inet seen; table inet seen { set ports { type inet_service; flags dynamic; }; \
                chain in { type filter hook prerouting priority -300; udp dport 9 add @ports { udp sport } drop; }; }";
    cluster.inside(&format!("{receiver} nft '{seen}'"));
    for address in &third[..2] {
        cluster.inside(&format!(
            "{receiver} ip neighbour replace {address} lladdr {} dev eth0 nud stale",
            third[2]
        ));
    }

    let script = "crates/testing/e2e/tests/e2e/network/forged_frames.py";
    cluster.inside(&format!("{sender} python3 {script} {}", identities.concat().join(" ")));
    let ports = || cluster.inside(&format!("{receiver} nft list set inet seen ports | xargs"));
    until(10, "the honest datagrams arrive", || ports().contains("104, 106"));

    let neighbours = cluster.inside(&format!("{receiver} ip neighbour"));
    let is_misled = |address: &&String| neighbours.contains(&format!("{address} dev eth0 lladdr {}", own[2]));
    match (ports(), third[..2].iter().filter(is_misled).count()) {
        (ports, 0) if ports.contains("{ 104, 106 }") => Ok(()),
        (ports, misled) => Err(format!("{ports}; {misled} neighbours have the sender's MAC address")),
    }
}
