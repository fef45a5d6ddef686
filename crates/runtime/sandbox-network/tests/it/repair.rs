//! Repairing the bridge after other programs have changed it.

use host::network::links::{PodBridge, RouteSocket};

use crate::node::{DUAL_STACK, Node, observed_source, shell};

const VIEW: &str = "ip -o address show skiff-pods scope global | cut -d' ' -f2-7; (ip route; ip -6 route) | cut -d' ' -f1-3 | sort -u; \
                    ip -d link show type veth | grep -Eo 'mtu [0-9]+ q|master [a-z-]+|(hairpin|isolated) o[nf]+'";

#[tokio::test]
async fn pods_of_the_runtime_and_of_the_plugins_are_connected_again_after_each_change() {
    let mut node = Node::new(DUAL_STACK).await;
    let ours = node.pod("ours");
    node.attach(&ours).await;
    node.restart();
    node.configure_for_plugins(DUAL_STACK);
    let theirs = node.pod("theirs");
    node.attach(&theirs).await;
    let server = ours.listen();

    let subnets: Vec<_> = DUAL_STACK.iter().map(|cidr| cidr.parse().unwrap()).collect();
    let bridge = PodBridge::new("skiff-pods", &subnets);
    let socket = RouteSocket::open().unwrap();
    let repair = || bridge.repair(&socket).unwrap();
    assert_eq!(repair().ports, 2);
    let intact = shell(VIEW).await;

    // A container engine's port, which is not the bridge's to take.
    shell("ip link add vethother type veth peer name other").await;
    assert!(repair().changes.is_empty());
    shell("ip link delete vethother").await;

    for change in [
        "ip link delete skiff-pods",
        "ip link set skiff-pods down",
        "ip address flush dev skiff-pods",
        "ip route flush dev skiff-pods; ip -6 route delete fd42::/64",
        "echo 1 >/proc/sys/net/ipv6/conf/skiff-pods/disable_ipv6",
        "for port in $ports; do ip link set $port nomaster; done",
        "for port in $ports; do ip link set $port down mtu 1300; done",
        "for port in $ports; do ip link set $port type bridge_slave hairpin off isolated on; done",
    ] {
        shell(&format!("ports=$(ip -brief link show type veth | cut -d@ -f1); {change}")).await;
        assert!(!repair().changes.is_empty(), "{change}");

        // The kernel notices a carrier a moment later.
        let has_link_local = async || {
            repair().changes.is_empty()
                && socket.is_running("skiff-pods").unwrap()
                && shell("ip -6 address show skiff-pods").await.contains("fe80::")
        };
        test_support::wait_until("nothing is left to repair", has_link_local).await;
        assert_eq!(shell(VIEW).await, intact, "{change}");

        assert_eq!(observed_source(&server, "[fd42::2]:80"), "fd42::1", "{change}");
        assert_eq!(observed_source(&server, "10.42.0.2:80"), "10.42.0.1", "{change}");
        assert_eq!(theirs.inside(|| observed_source(&server, "10.42.0.2:80")), "10.42.0.3", "{change}");
    }
}

#[tokio::test]
async fn a_bridge_that_a_runtime_is_still_creating_was_not_in_use() {
    let node = Node::new(DUAL_STACK).await;
    let subnets: Vec<_> = DUAL_STACK.iter().map(|cidr| cidr.parse().unwrap()).collect();
    let repair = || PodBridge::new("skiff-pods", &subnets).repair(&RouteSocket::open().unwrap()).unwrap();

    shell("ip link add skiff-pods type bridge").await;
    let first = repair();
    assert!(!first.changes.is_empty() && !first.was_in_use, "{first:?}");

    let pod = node.pod("first");
    node.attach(&pod).await;
    assert!(repair().was_in_use);
}

#[tokio::test]
async fn no_bridge_is_created_for_a_node_without_pods() {
    let _node = Node::new(DUAL_STACK).await;
    let bridge = PodBridge::new("skiff-pods", &["10.42.0.0/24".parse().unwrap()]);

    bridge.repair(&RouteSocket::open().unwrap()).unwrap();
    bridge.restore_sysctls().unwrap();

    assert_eq!(shell("ip link show type bridge").await, "");
}

#[tokio::test]
async fn the_owner_in_a_ports_alias_is_read_and_survives_a_repair() {
    let node = Node::new(DUAL_STACK).await;
    // Its namespace, and with that its port, lasts only as long as this value.
    let pod = node.pod("ours");
    node.attach(&pod).await;
    let port = shell("ip -brief link show type veth | cut -d@ -f1").await.trim().to_owned();
    let alias = "skiff-pods mtu=1400 owner=ours 0a:58:0a:2a:00:02 10.42.0.2 fd42::2";
    shell(&format!("ip link set {port} alias '{alias}' && ip link delete skiff-pods")).await;

    let bridge = PodBridge::new("skiff-pods", &["10.42.0.0/24".parse().unwrap()]);
    let socket = RouteSocket::open().unwrap();
    bridge.repair(&socket).unwrap();

    let owner = &bridge.owners(&socket).unwrap()[&port];
    assert_eq!(
        format!("{} {} {:?}", owner.sandbox, owner.mac, owner.addresses),
        "ours 0a:58:0a:2a:00:02 [10.42.0.2, fd42::2]"
    );
    assert!(shell("ip link show master skiff-pods").await.contains("mtu 1400"));
}
