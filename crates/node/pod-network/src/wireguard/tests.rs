//! Table tests of peers, for Nodes that tell the truth and Nodes that do not.

use host::network::links::Underlay;
use host::network::wireguard::{Change, Device, Peer};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::plan::{KEY_ANNOTATION, Plan, Settings, encode_key, peer_changes, plan};

const OWN: &str = "own 2020 1 10.42.0.0/24 192.0.2.1 203.0.113.1";
const HONEST: &str = "honest 2025 2 10.42.2.0/24,fd42:0:0:2::/64 192.0.2.2 203.0.113.2";
const HONEST_PEER: &str = "2 {10.42.2.0/24, fd42:0:0:2::/64} [192.0.2.2:51820]";
const NOW: i64 = 1_000_000;

/// `NAME YEAR KEY CIDRS INTERNAL_IP [EXTERNAL_IP]`. A number stands for a key of 32 such bytes.
fn parse_node(line: &str) -> Node {
    let words: Vec<&str> = line.split(' ').collect();
    let key = words[2].parse().map_or(words[2].to_owned(), |byte| encode_key([byte; 32]));
    let addresses = ["InternalIP", "ExternalIP"].iter().zip(&words[4..]);
    let addresses =
        Vec::from_iter(addresses.map(|(kind, address)| json!({"type": kind, "address": address})));
    let created = format!("{}-01-01T00:00:00Z", words[1]);
    let node = json!({
        "metadata": {"name": words[0], "creationTimestamp": created, "annotations": {KEY_ANNOTATION: key}},
        "spec": {"podCIDRs": Vec::from_iter(words[3].split(','))},
        "status": {"addresses": addresses},
    });
    serde_json::from_value(node).unwrap()
}

fn plan_for(lines: &[&str], use_external_ip: bool) -> Plan {
    let settings = Settings {
        node_name: "own".to_owned(),
        underlay: Underlay { link: "eth0".to_owned(), mtu: 1500, address: [192, 0, 2, 1].into(), prefix: 24 },
        bridge: "skiff-pods",
        cluster_cidrs: host::network::parse_cidrs("10.42.0.0/16,fd42::/56").unwrap(),
        use_external_ip,
    };
    let nodes: Vec<Node> = lines.iter().copied().map(parse_node).collect();
    plan(&Vec::from_iter(&nodes), &settings, [1; 32])
}

fn describe(plan: &Plan) -> Vec<String> {
    plan.peers.iter().map(|(key, peer)| format!("{} {:?} {:?}", key[0], peer.cidrs, peer.endpoints)).collect()
}

/// A device whose peer 2 is as planned, except that it has called from behind a NAT.
fn device(plan: &Plan, last_handshake: i64) -> Device {
    let allowed_ips = plan.peers[&[2; 32]].cidrs.clone();
    let peer =
        Peer { endpoint: "198.51.100.9:4000".parse().ok(), allowed_ips, keepalive: 25, last_handshake };
    Device { peers: [([2; 32], peer)].into(), ..Device::default() }
}

fn set_endpoint(last_byte: u8) -> Change {
    Change::SetEndpoint([2; 32], ([192, 0, 2, last_byte], 51820).into())
}

#[test]
fn a_node_gets_neither_the_addresses_of_others_nor_a_route_without_its_own_key() {
    for other in [
        "other 2026 3 10.42.2.0/24 192.0.2.3",
        "other 2026 3 10.42.2.128/25,fd42:0:0:2::/65 192.0.2.3",
        "other 2019 3 10.42.0.0/24 192.0.2.3",
        "other 2019 3 192.0.2.2/32,::/0 192.0.2.3",
        "other 2019 1 10.42.3.0/24 192.0.2.3",
        "other 2019 c2hvcnQ= 10.42.3.0/24 192.0.2.3",
    ] {
        let plan = plan_for(&[other, OWN, HONEST], false);
        assert_eq!(describe(&plan), [HONEST_PEER], "{other}");
        assert_eq!(plan.routes.len(), 2, "{other}");
    }

    let without_key = "old 2020 - 10.42.3.0/24 192.0.2.3";
    assert!(plan_for(&[OWN, without_key, "new 2026 4 10.42.3.0/24 192.0.2.4"], false).peers.is_empty());
}

#[test]
fn a_copied_key_does_not_cut_off_its_owner() {
    let plan = plan_for(&[OWN, HONEST, "copier 2019 2 10.42.3.0/24 192.0.2.3"], false);
    assert!(plan.peers[&[2; 32]].cidrs.contains(&"10.42.2.0/24".parse().unwrap()));
    assert_eq!(peer_changes(&plan, &device(&plan, NOW), NOW), []);

    let attempts = [NOW, NOW + 10].map(|now| peer_changes(&plan, &device(&plan, 0), now));
    assert_eq!(attempts, [[set_endpoint(3)], [set_endpoint(2)]]);
}

#[test]
fn an_external_address_is_called_only_from_outside_its_nat() {
    for (addresses, expected) in [
        ("192.0.2.2 203.0.113.2", "[203.0.113.2:51820]"),
        ("192.0.2.2 203.0.113.1", "[192.0.2.2:51820]"),
        ("192.0.2.2", "[192.0.2.2:51820]"),
        ("2001:db8::2", "[[2001:db8::2]:51820]"),
        ("10.42.2.7", "[]"),
        ("::ffff:127.0.0.1", "[]"),
    ] {
        let plan = plan_for(&[OWN, &format!("other 2025 2 10.42.2.0/24 {addresses}")], true);
        assert_eq!(describe(&plan), [format!("2 {{10.42.2.0/24}} {expected}")]);
    }
}

#[test]
fn a_learned_endpoint_lasts_as_long_as_its_session() {
    let plan = plan_for(&[OWN, HONEST], false);
    assert_eq!(peer_changes(&plan, &device(&plan, NOW - 179), NOW), []);
    assert_eq!(peer_changes(&plan, &device(&plan, NOW - 180), NOW), [set_endpoint(2)]);
}

#[test]
fn the_deletion_of_either_node_removes_the_peer() {
    let device = device(&plan_for(&[OWN, HONEST], false), NOW);
    for remaining in [OWN, HONEST] {
        assert_eq!(peer_changes(&plan_for(&[remaining], false), &device, NOW), [Change::RemovePeer([2; 32])]);
    }
}
