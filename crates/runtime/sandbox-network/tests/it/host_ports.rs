//! hostPorts, beside those of the portmap plugin.

use std::net::UdpSocket;

use cri::messages::{PortMapping, Protocol};
use host::system::tunables::sysctl;

use crate::node::{DUAL_STACK, Node, Pod, observed_source, shell};

const ROUTE_LOCALNET: &str = "net/ipv4/conf/skiff-pods/route_localnet";
const REFUSED: &str = "connection refused";

fn publish(pod: &mut Pod, protocol: Protocol, host_ip: &str, host_port: i32) {
    let mapping =
        PortMapping { protocol: protocol.into(), container_port: 80, host_port, host_ip: host_ip.into() };
    pod.config.port_mappings.push(mapping);
}

fn receive(socket: &UdpSocket) -> String {
    let mut buffer = [0; 64];
    socket.set_read_timeout(Some(test_support::TIMEOUT)).unwrap();
    let length = socket.recv(&mut buffer).unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

async fn check_clients(node: &Node) {
    let remote = node.pod("remote");
    shell(&format!("ip link add lan type veth peer name lan netns {}", remote.netns.display())).await;
    let join_lan = |host| {
        format!(
            "echo 0 > /proc/sys/net/ipv6/conf/lan/accept_dad; ip link set lan up
             ip address add 192.0.2.{host}/24 dev lan; ip address add fd00::{host}/64 dev lan nodad"
        )
    };
    shell(&join_lan(1)).await;
    remote.shell(&join_lan(2)).await;
    let mut pod = node.pod("pod");
    for (host_ip, port) in [("", 8080), ("127.0.0.1", 8081), ("fd00::1", 8082), ("0.0.0.0", 8083), ("", 0)] {
        publish(&mut pod, Protocol::Tcp, host_ip, port);
    }
    publish(&mut pod, Protocol::Sctp, "", 8084);
    node.attach(&pod).await;
    let neighbour = node.pod("neighbour");
    node.attach(&neighbour).await;
    let server = pod.listen();
    for (client, destination, expected) in [
        (None, "127.0.0.1:8080", "10.42.0.1"),
        (None, "127.0.0.1:8081", "10.42.0.1"),
        (None, "192.0.2.1:8080", "192.0.2.1"),
        (None, "192.0.2.2:8080", REFUSED),
        (Some(&remote), "192.0.2.1:8080", "192.0.2.2"),
        (Some(&remote), "[fd00::1]:8080", "fd00::2"),
        (Some(&remote), "192.0.2.1:8081", REFUSED),
        (Some(&remote), "[fd00::1]:8082", "fd00::2"),
        (Some(&remote), "192.0.2.1:8082", REFUSED),
        (Some(&remote), "192.0.2.1:8083", "192.0.2.2"),
        (Some(&remote), "[fd00::1]:8083", REFUSED),
        (Some(&remote), "192.0.2.1:8084", REFUSED),
        (Some(&pod), "192.0.2.1:8080", "10.42.0.1"),
        (Some(&pod), "[fd00::1]:8080", "fd42::1"),
        (Some(&neighbour), "192.0.2.1:8080", "10.42.0.1"),
        (Some(&neighbour), "10.42.0.2:80", "10.42.0.3"),
    ] {
        let connect = || observed_source(&server, destination);
        assert_eq!(client.map_or_else(connect, |client| client.inside(connect)), expected, "{destination}");
    }
    node.detach(&pod).await;
    assert_eq!(observed_source(&server, "127.0.0.1:8080"), REFUSED);
}

#[tokio::test]
async fn every_kind_of_client_is_forwarded() {
    check_clients(&Node::new(DUAL_STACK).await).await;
    assert_eq!(shell("nft list ruleset").await, "");
    assert_eq!(sysctl(ROUTE_LOCALNET).unwrap(), 0);
}

#[tokio::test]
async fn portmap_forwards_the_same_clients() {
    let mut node = Node::new(DUAL_STACK).await;
    node.restart();
    node.configure_for_plugins(DUAL_STACK);
    check_clients(&node).await;
}

#[tokio::test]
async fn a_udp_client_follows_the_port_from_pod_to_pod() {
    let node = Node::new(DUAL_STACK).await;
    // Its rules keep connection tracking on throughout.
    let mut client_pod = node.pod("client");
    publish(&mut client_pod, Protocol::Tcp, "", 9);
    node.attach(&client_pod).await;
    let client = client_pod.inside(|| UdpSocket::bind("[::]:0").unwrap());
    let assert_served_by = |server: &UdpSocket| {
        for destination in ["[::ffff:10.42.0.1]:53", "[fd42::1]:53"] {
            client.send_to(destination.as_bytes(), destination).unwrap();
            assert_eq!(receive(server), destination);
        }
    };
    let on_host = UdpSocket::bind("[::]:53").unwrap();
    for id in ["first", "second"] {
        assert_served_by(&on_host);
        let mut pod = node.pod(id);
        publish(&mut pod, Protocol::Udp, "", 53);
        node.attach(&pod).await;
        assert_served_by(&pod.inside(|| UdpSocket::bind("[::]:80").unwrap()));
        node.detach(&pod).await;
    }
}

#[tokio::test]
async fn the_hosts_loopback_addresses_stay_closed_to_pods() {
    let node = Node::new(DUAL_STACK).await;
    let mut pod = node.pod("pod");
    publish(&mut pod, Protocol::Tcp, "", 8080);
    node.attach(&pod).await;
    pod.shell("ip address flush lo; echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet").await;
    let server = UdpSocket::bind("0.0.0.0:99").unwrap();
    let client = pod.inside(|| UdpSocket::bind("10.42.0.2:0").unwrap());
    client.send_to(b"loopback", "127.0.0.1:99").unwrap();
    client.send_to(b"gateway", "10.42.0.1:99").unwrap();
    assert_eq!(receive(&server), "gateway");
    shell("nft flush ruleset").await;
    client.send_to(b"unguarded", "127.0.0.1:99").unwrap();
    assert_eq!(receive(&server), "unguarded", "it is the table that drops them");
}

#[tokio::test]
async fn rules_return_after_a_flush_before_or_after_a_restart() {
    let mut node = Node::new(DUAL_STACK).await;
    let mut pod = node.pod("pod");
    publish(&mut pod, Protocol::Tcp, "", 8080);
    node.attach(&pod).await;
    let rules = shell("nft list ruleset; nft flush ruleset").await;
    node.restart();
    node.network.restore(&pod.attachment()).await.unwrap();
    let is_restored =
        async || shell("nft list ruleset").await == rules && sysctl(ROUTE_LOCALNET).unwrap() == 1;
    let scenario = async {
        test_support::wait_until("the rules are restored at the start", is_restored).await;
        shell("nft flush ruleset").await;
        test_support::wait_until("the rules are restored again", is_restored).await;
    };
    tokio::select! {
        () = node.network.maintain() => panic!("it never returns"),
        () = scenario => assert_eq!(observed_source(&pod.listen(), "127.0.0.1:8080"), "10.42.0.1"),
    }
}

#[tokio::test]
async fn invalid_mappings_are_refused() {
    let node = Node::new(DUAL_STACK).await;
    for (host_ip, port, expected) in [("::1 accept", 80, "invalid hostIP"), ("", 65536, "invalid hostPort")] {
        let mut pod = node.pod("pod");
        publish(&mut pod, Protocol::Tcp, host_ip, port);
        node.assert_refused(&pod, expected).await;
    }
}
