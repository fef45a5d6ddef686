//! Table tests of plans, and of the changes that bring the kernel to them.

use std::net::IpAddr;

use host::network::links::{Change, Neighbour, OverlayState, Route, Underlay, Vxlan};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::difference::difference;
use crate::plan::{DEVICE, Mode, Plan, dual_stack_plan, plan, pod_mtu, vtep_mac};

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn underlay(address: &str, prefix: u8, mtu: u32) -> Underlay {
    Underlay { link: "eth0".to_owned(), mtu, address: ip(address), prefix }
}

fn node(name: &str, address: &str, ranges: &[&str], mac: Option<&str>) -> Node {
    serde_json::from_value(json!({
        "metadata": {"name": name, "annotations": mac.map(|mac| json!({"skiff.local/vtep-mac": mac}))},
        "spec": {"podCIDR": ranges.first(), "podCIDRs": ranges},
        "status": {"addresses": [
            {"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address},
        ]},
    }))
    .expect("a node")
}

const MAC_B: &str = "0e:53:ac:1e:00:03";

fn nodes() -> Vec<Node> {
    vec![
        node("a", "172.30.0.2", &["10.42.0.0/24"], Some("0e:53:ac:1e:00:02")),
        node("b", "172.30.0.3", &["10.42.1.0/24"], Some(MAC_B)),
        node("far", "172.31.0.4", &["10.42.2.0/24"], Some("0E:53:AC:1F:00:04")),
        node("new", "172.30.0.5", &[], Some("0e:53:ac:1e:00:05")),
        node("thief", "172.30.0.6", &["10.42.0.0/24", "10.42.1.0/24"], Some("0e:53:ac:1e:00:06")),
        node("evil", "172.30.0.7", &["10.42.3.0/24"], Some("aa dev lo; x:00:00")),
    ]
}

fn planned(mode: Mode) -> Plan {
    plan(&nodes(), "a", mode, &underlay("172.30.0.2", 24, 1500))
}

fn describe(plan: &Plan) -> Vec<String> {
    let routes =
        plan.routes.iter().map(|route| format!("{} via {} {}", route.destination, route.gateway, route.link));
    let neighbours = plan.neighbours.iter().map(|entry| format!("{} is {}", entry.address, entry.mac));
    let forwarding = plan.forwarding.iter().map(|entry| format!("{} at {}", entry.mac, entry.address));
    routes.chain(neighbours).chain(forwarding).collect()
}

#[test]
fn the_pod_mtu_follows_the_underlay() {
    let cases = [
        (Mode::Vxlan, "172.30.0.2", 1500, 1450),
        (Mode::Auto, "172.30.0.2", 1500, 1450),
        (Mode::Direct, "172.30.0.2", 1500, 1500),
        (Mode::Vxlan, "172.30.0.2", 9001, 8951),
        (Mode::Vxlan, "172.30.0.2", 1280, 1230),
        (Mode::WireGuard, "172.30.0.2", 1500, 1420),
        (Mode::Vxlan, "fd00::2", 1500, 1430),
        (Mode::Vxlan, "127.0.0.1", 65536, 1450),
        (Mode::Direct, "127.0.0.1", 65536, 1500),
    ];
    for (mode, address, link, expected) in cases {
        assert_eq!(pod_mtu(mode, &underlay(address, 24, link), false), expected, "{mode:?} {address} {link}");
    }
    assert_eq!(pod_mtu(Mode::Vxlan, &underlay("172.30.0.2", 24, 1300), true), 1280, "IPv6 needs that much");
}

#[test]
fn vxlan_needs_a_route_a_neighbour_and_an_fdb_entry() {
    let plan = planned(Mode::Vxlan);
    let expected = [
        "10.42.1.0/24 via 10.42.1.0 skiff-vxlan",
        "10.42.2.0/24 via 10.42.2.0 skiff-vxlan",
        "10.42.1.0 is 0e:53:ac:1e:00:03",
        "10.42.2.0 is 0e:53:ac:1f:00:04",
        "0e:53:ac:1e:00:03 at 172.30.0.3",
        "0e:53:ac:1f:00:04 at 172.31.0.4",
    ];
    assert_eq!(describe(&plan), expected);
    let device = plan.device.expect("a device");
    assert_eq!((device.mac.to_string().as_str(), device.mtu), ("0e:53:ac:1e:00:02", 1450));
    assert_eq!(device.addresses.into_iter().collect::<Vec<_>>(), [ip("10.42.0.0")]);
}

#[test]
fn direct_routes_reach_nodes_on_the_same_subnet() {
    let direct = planned(Mode::Direct);
    let near = ["10.42.1.0/24 via 172.30.0.3 eth0", "10.42.3.0/24 via 172.30.0.7 eth0"];
    assert_eq!(describe(&direct), near);
    assert_eq!(direct.device, None);
    let auto = describe(&planned(Mode::Auto));
    let far = "10.42.2.0/24 via 10.42.2.0 skiff-vxlan";
    assert_eq!(auto[..3], [near[0], far, near[1]]);
    assert_eq!(auto[3..], ["10.42.2.0 is 0e:53:ac:1f:00:04", "0e:53:ac:1f:00:04 at 172.31.0.4"]);
}

#[test]
fn both_families_are_planned_alike() {
    let mut both = vec![node("a", "172.30.0.2", &["10.42.0.0/24", "fd00::/64"], None)];
    both.push(node("b", "172.30.0.3", &["10.42.1.0/24", "fd00:0:0:1::/64"], Some(MAC_B)));
    let plan = plan(&both, "a", Mode::Vxlan, &underlay("172.30.0.2", 24, 1500));
    assert_eq!(plan.device.as_ref().expect("a device").addresses.len(), 2);
    assert_eq!(
        describe(&plan)[..2],
        ["10.42.1.0/24 via 10.42.1.0 skiff-vxlan", "fd00:0:0:1::/64 via fd00:0:0:1:: skiff-vxlan"]
    );
    assert_eq!(plan.forwarding.len(), 1, "one node behind one hardware address");
}

#[test]
fn direct_routes_use_the_nodes_address_in_each_family() {
    let mut other = node("b", "172.30.0.3", &["10.42.1.0/24", "fd42:0:0:1::/64"], Some(MAC_B));
    let addresses = other.status.as_mut().and_then(|status| status.addresses.as_mut()).expect("addresses");
    addresses.push(k8s_openapi::api::core::v1::NodeAddress {
        address: "fd30::3".into(),
        type_: "InternalIP".into(),
    });
    let primary = underlay("172.30.0.2", 24, 1500);
    let secondary = underlay("fd30::2", 64, 1500);
    for (mode, secondary, ipv6) in [
        (Mode::Direct, Some(&secondary), "fd30::3"),
        (Mode::Auto, Some(&secondary), "fd30::3"),
        (Mode::Auto, None, "fd42:0:0:1::"),
    ] {
        let routes = dual_stack_plan([&other], "a", mode, &primary, secondary).routes;
        let gateways: Vec<_> = routes.iter().map(|route| route.gateway).collect();
        assert_eq!(gateways, [ip("172.30.0.3"), ip(ipv6)], "{mode:?}");
    }
}

#[test]
fn hosts_of_different_ipv6_subnets_have_different_mac_addresses() {
    let all =
        ["2001:db8:1::1", "2001:db8:2::1", "2001:db8:1::2", "2001:db8:1:1::1"].map(|host| vtep_mac(ip(host)));
    assert_eq!(std::collections::BTreeSet::from(all).len(), all.len());
}

#[test]
fn hardware_addresses_are_local_and_of_one_machine() {
    assert_eq!(vtep_mac(ip("172.30.0.2")).to_string(), "0e:53:ac:1e:00:02");
    assert_eq!(vtep_mac(ip("fd00::1:2")).to_string(), "0e:53:00:01:00:02");
}

fn lines(plan: &Plan, current: &OverlayState) -> Vec<String> {
    difference(plan, current).iter().map(Change::to_string).collect()
}

/// The kernel's state after the plan was applied.
fn applied(plan: &Plan) -> OverlayState {
    OverlayState {
        vxlan: plan.device.as_ref().map(|device| Vxlan {
            mac: device.mac,
            mtu: device.mtu,
            up: true,
            id: 1,
            port: 8472,
            local: Some(device.local),
            addresses: device.addresses.iter().copied().collect(),
        }),
        routes: plan.routes.iter().cloned().collect(),
        neighbours: plan.neighbours.iter().copied().collect(),
        forwarding: plan.forwarding.iter().copied().collect(),
    }
}

#[test]
fn a_correct_state_needs_no_changes() {
    for mode in [Mode::Vxlan, Mode::Direct, Mode::Auto] {
        let plan = planned(mode);
        assert_eq!(difference(&plan, &applied(&plan)), [], "{mode:?}");
        assert!(!difference(&plan, &OverlayState::default()).is_empty(), "{mode:?}");
    }
}

/// A change to the kernel's state, and the changes that undo it.
type Damage = (&'static str, fn(&mut OverlayState), &'static [&'static str]);

const DAMAGES: &[Damage] = &[
    (
        "a route is gone",
        |held| drop(held.routes.remove(0)),
        &["route replace 10.42.1.0/24 via 10.42.1.0 dev skiff-vxlan onlink protocol 83"],
    ),
    (
        "a neighbour is gone",
        |held| _ = held.neighbours.remove(0),
        &["neighbour replace 10.42.1.0 lladdr 0e:53:ac:1e:00:03 dev skiff-vxlan nud permanent"],
    ),
    (
        "a forwarding entry is gone",
        |held| _ = held.forwarding.remove(0),
        &["fdb replace 0e:53:ac:1e:00:03 dev skiff-vxlan dst 172.30.0.3 self permanent"],
    ),
    (
        "the device is off",
        |held| held.vxlan.as_mut().expect("a device").up = false,
        &["link set skiff-vxlan up"],
    ),
    (
        "the device is too large",
        |held| held.vxlan.as_mut().expect("a device").mtu = 1500,
        &["link set skiff-vxlan mtu 1450"],
    ),
    (
        "another address",
        |held| held.vxlan.as_mut().expect("a device").addresses = vec![ip("10.42.9.0")],
        &["address replace 10.42.0.0/32 dev skiff-vxlan", "address delete 10.42.9.0/32 dev skiff-vxlan"],
    ),
    (
        "a node that is gone",
        |held| {
            held.routes.push(Route {
                destination: "10.42.9.0/24".parse().expect("a CIDR"),
                gateway: ip("10.42.9.0"),
                link: DEVICE.to_owned(),
            });
            held.neighbours.push(Neighbour { mac: vtep_mac(ip("0.0.0.9")), address: ip("10.42.9.0") });
            held.forwarding.push(Neighbour { mac: vtep_mac(ip("0.0.0.9")), address: ip("172.30.0.9") });
        },
        &[
            "neighbour delete 10.42.9.0 dev skiff-vxlan",
            "route delete 10.42.9.0/24 via 10.42.9.0 dev skiff-vxlan protocol 83",
            "fdb delete 0e:53:00:00:00:09 dev skiff-vxlan dst 172.30.0.9 self",
        ],
    ),
    (
        "a node that moved",
        |held| held.forwarding[0].address = ip("172.30.0.9"),
        &[
            "fdb delete 0e:53:ac:1e:00:03 dev skiff-vxlan dst 172.30.0.9 self",
            "fdb replace 0e:53:ac:1e:00:03 dev skiff-vxlan dst 172.30.0.3 self permanent",
        ],
    ),
];

#[test]
fn only_damage_is_repaired() {
    let plan = planned(Mode::Vxlan);
    for (what, damage, expected) in DAMAGES {
        let mut held = applied(&plan);
        damage(&mut held);
        assert_eq!(lines(&plan, &held), *expected, "{what}");
    }
}

#[test]
fn a_device_of_another_network_is_recreated_with_its_entries() {
    let plan = planned(Mode::Vxlan);
    let mut held = applied(&plan);
    held.vxlan.as_mut().expect("a device").local = Some(ip("172.30.0.200"));
    let changes = lines(&plan, &held);
    assert_eq!(changes[0], "link delete skiff-vxlan");
    assert!(changes[1].starts_with("link add skiff-vxlan "), "{changes:?}");
    assert_eq!(changes[1..], lines(&plan, &OverlayState::default()));
}

#[test]
fn switching_to_direct_mode_deletes_the_device() {
    assert_eq!(
        lines(&planned(Mode::Direct), &applied(&planned(Mode::Vxlan))),
        [
            "link delete skiff-vxlan",
            "route replace 10.42.1.0/24 via 172.30.0.3 dev eth0 protocol 83",
            "route replace 10.42.3.0/24 via 172.30.0.7 dev eth0 protocol 83",
        ]
    );
}

#[test]
fn a_node_cannot_take_the_pod_addresses_or_the_mac_address_of_another() {
    let created = |mut node: Node, year: u16| {
        let time = json!(format!("{year}-01-01T00:00:00Z"));
        node.metadata.creation_timestamp = serde_json::from_value(time).expect("a time");
        node
    };
    let underlay = underlay("172.30.0.2", 24, 1500);
    let honest = created(node("b", "172.30.0.3", &["10.42.1.0/24"], Some(MAC_B)), 2025);
    let expected = describe(&plan([&honest], "own", Mode::Vxlan, &underlay));

    let own_mac = "0e:53:ac:1e:00:09";
    for (year, address, cidr, mac) in [
        (2026, "172.30.0.9", "10.42.1.0/24", own_mac),
        (2026, "172.30.0.9", "10.42.1.128/25", own_mac),
        (2026, "172.30.0.9", "0.0.0.0/0", own_mac),
        (2024, "172.30.0.9", "10.42.9.0/24", MAC_B),
        (2024, "172.30.0.9", "10.42.9.0/24", "00:00:00:00:00:00"),
        (2024, "172.30.0.9", "10.42.9.0/24", "ff:ff:ff:ff:ff:ff"),
        (2024, "0.0.0.0", "10.42.9.0/24", own_mac),
    ] {
        let other = created(node("a", address, &[cidr], Some(mac)), year);
        let planned = plan([&other, &honest], "own", Mode::Vxlan, &underlay);
        assert_eq!(describe(&planned), expected, "{address} {cidr} {mac}");
    }
}
