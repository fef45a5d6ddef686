//! Links and addresses of Skiff's own network.

use std::fs;

use crate::node::{DUAL_STACK, Node, observed_source, shell};

#[tokio::test]
async fn a_pod_is_set_up_as_by_the_plugins_and_shares_their_allocations() {
    const VIEW: &str = "ip -o address show scope global; ip route; ip -6 route | sort; \
                        ip link show up | grep -o \"<.*state [A-Z]*\"";
    let mut node = Node::new(DUAL_STACK).await;
    let ours = node.pod("ours");
    assert_eq!(node.attach(&ours).await, ["10.42.0.2", "fd42::2"]);
    let server = ours.listen();
    assert_eq!(observed_source(&server, "[fd42::2]:80"), "fd42::1");
    assert_eq!(shell("ip -6 -o address show tentative").await, "");
    node.restart();
    node.configure_for_plugins(DUAL_STACK);
    let theirs = node.pod("theirs");
    assert_eq!(node.attach(&theirs).await, ["10.42.0.3", "fd42::3"]);
    let expected = theirs.shell(VIEW).await.replace(".0.3", ".0.2").replace("::3", "::2");
    assert_eq!(ours.shell(VIEW).await.replace("nodad ", ""), expected);
    assert_eq!(theirs.inside(|| observed_source(&server, "10.42.0.2:80")), "10.42.0.3");
    assert_eq!(shell("ip -d link show type veth | grep -c 'hairpin on'").await, "2\n");
    let allocation = |ip| fs::read_to_string(node.path("ipam/skiff").join(ip)).unwrap();
    assert_eq!(allocation("fd42::2"), allocation("fd42::3").replace("theirs", "ours"));
    fs::remove_file(node.path("10-skiff.conflist")).unwrap();
    for pod in [&ours, &theirs, &ours, &theirs] {
        node.detach(pod).await;
    }
    node.assert_nothing_is_attached().await;
}

#[tokio::test]
async fn addresses_go_round_and_those_of_lost_sandboxes_are_reclaimed() {
    let node = Node::new(&["10.42.0.0/29"]).await;
    let first = node.pod("first");
    node.attach(&first).await;
    node.detach(&first).await;
    for (id, expected) in [("a", 3), ("b", 4), ("c", 5), ("d", 6), ("e", 2)] {
        assert_eq!(node.attach(&node.pod(id)).await, [format!("10.42.0.{expected}")]);
    }
    node.assert_refused(&first, "no IP addresses available").await;
    // What a power cut may leave of a record.
    for copy in ["network.json", ".network.json.spare"] {
        fs::write(node.path("sandboxes/b").join(copy), [0; 99]).unwrap();
    }
    node.detach(&node.pod("b")).await;
    assert_eq!(node.attach(&first).await, ["10.42.0.4"]);

    host::files::remove::remove_tree(&node.path("sandboxes/c")).unwrap();
    assert_eq!(node.attach(&node.pod("last")).await, ["10.42.0.5"]);
}

#[tokio::test]
async fn a_running_sandbox_keeps_its_address_if_that_file_is_damaged() {
    let mut node = Node::new(&["10.42.0.0/30"]).await;
    let running = node.pod("running");
    assert_eq!(node.attach(&running).await, ["10.42.0.2"]);

    fs::write(node.path("ipam/skiff/10.42.0.2"), "runnimg").unwrap();
    node.restart();
    node.network.restore(&running.attachment()).await.unwrap();

    node.assert_refused(&node.pod("other"), "no IP addresses available").await;
}

#[tokio::test]
async fn failed_and_cancelled_attachments_are_undone() {
    let node = Node::new(DUAL_STACK).await;
    let mut pod = node.pod("pod");
    tokio::select! {
        biased;
        _ = node.attach(&pod) => {}
        () = std::future::ready(()) => {}
    }
    node.detach(&pod).await;
    node.assert_nothing_is_attached().await;
    pod.netns = node.path("10-skiff.conflist");
    node.assert_refused(&pod, "link add veth").await;
    node.assert_nothing_is_attached().await;
}

#[tokio::test]
async fn neighbours_learn_the_new_owner_of_an_address() {
    let node = Node::new(DUAL_STACK).await;
    let neighbour = node.pod("neighbour");
    node.attach(&neighbour).await;
    for address in ["10.42.0.3", "fd42::3"] {
        neighbour.shell(&format!("ip neigh add {address} lladdr 02:00:00:00:00:01 dev eth0 nud stale")).await;
    }
    let pod = node.pod("pod");
    node.attach(&pod).await;
    let are_updated =
        async || neighbour.shell("ip neigh").await.matches("3 dev eth0 lladdr 0a:58").count() == 2;
    test_support::wait_until("both entries are updated", are_updated).await;
}

#[tokio::test]
async fn a_new_pod_cidr_replaces_the_gateway_but_not_its_mac_address() {
    let node = Node::new(&["10.42.9.0/24"]).await;
    node.attach(&node.pod("old")).await;
    node.configure(&node.own_config(&["10.42.1.0/24"]));
    let pod = node.pod("new");
    assert_eq!(node.attach(&pod).await, ["10.42.1.2"]);
    let bridge = shell("ip address show skiff-pods").await;
    assert!(
        ["10.42.1.1/24", "0a:58:0a:2a:09:01", "mtu 1450"].iter().all(|part| bridge.contains(part)),
        "{bridge}"
    );
    assert!(!bridge.contains("10.42.9."), "{bridge}");
}

#[tokio::test]
async fn connect_tries_both_loopback_addresses_of_the_pod() {
    let node = Node::new(DUAL_STACK).await;
    let pod = node.pod("pod");
    node.attach(&pod).await;
    for address in ["127.0.0.1:80", "[::1]:80"] {
        let _server = pod.inside(|| test_support::bind_tcp_blocking(address).unwrap());
        let stream = sandbox_network::connect(Some(&pod.netns), 80).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap().to_string(), address);
        sandbox_network::connect(None, 80).await.unwrap_err();
    }
}

#[tokio::test]
async fn records_of_format_1_are_undone_and_later_ones_refused() {
    let mut node = Node::new(DUAL_STACK).await;
    node.restart();
    let pod = node.pod("pod");
    let path = pod.directory.join("network.json");
    fs::create_dir_all(node.path("ipam/skiff")).unwrap();
    for record in include_str!("records-1.jsonl").lines() {
        fs::write(node.path("ipam/skiff/10.42.0.2"), "pod\r\neth0").unwrap();
        fs::write(&path, record.replace("/data/", node.path("").to_str().unwrap())).unwrap();
        node.detach(&pod).await;
        node.assert_nothing_is_attached().await;
    }
    fs::write(&path, r#"{"format": 2, "attachment": {}}"#).unwrap();
    assert!(node.network.detach(&pod.attachment()).await.unwrap_err().to_string().contains("format 2"));
}
