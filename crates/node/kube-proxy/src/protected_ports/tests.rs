//! Each way of naming an address, against each kind of protected port.

use serde_json::{Value, from_value, json};

use super::*;

const OWN: &str = "192.0.2.1";
/// On a link of this node, but not in its Node.
const SECONDARY: &str = "192.0.2.101";
const SERVER: &str = "192.0.2.2";
const SERVER_EXTERNAL: &str = "203.0.113.2";
const UNRELATED: &str = "198.51.100.7";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn protected() -> ProtectedPorts {
    let mut ports = ProtectedPorts {
        listeners: [
            (Protocol::Tcp, "127.0.0.1:8001"),
            (Protocol::Tcp, "0.0.0.0:9000"),
            (Protocol::Udp, "0.0.0.0:9001"),
        ]
        .map(|(protocol, text)| (protocol, text.parse().unwrap()))
        .into(),
        api_cluster_ip: Some(ip("10.43.0.1")),
        nodes: [("here".into(), vec![ip(OWN)]), ("server".into(), vec![ip(SERVER), ip(SERVER_EXTERNAL)])]
            .into(),
        ..ProtectedPorts::default()
    };
    for endpoints in [json!([{"addresses": [SERVER]}]), json!([])] {
        let slice = json!({"addressType": "IPv4", "ports": [{"port": 7443}], "endpoints": endpoints});
        ports.add_api_servers(&from_value(slice).unwrap());
    }
    ports
}

fn external_ip(address: &str, port: u16) -> Value {
    json!({"spec": {"externalIPs": [address], "ports": [{"port": port}]}})
}

fn status_ip(address: &str, port: u16) -> Value {
    json!({"spec": {"ports": [{"port": port}]}, "status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
}

fn node_port(protocol: &str, port: u16) -> Value {
    json!({"spec": {"ports": [{"port": port, "nodePort": port, "protocol": protocol}]}})
}

/// Whether the Service keeps its external frontend, and what its user is told.
fn filter(ports: &ProtectedPorts, mut service: Value, mode: ProxyMode) -> (bool, String) {
    service["metadata"] = json!({"name": "web", "namespace": "team"});
    service["spec"]["clusterIP"] = json!("10.43.0.9");
    let node = &Node { name: "here".into(), served_locally: vec![ip("10.43.0.10")], ..Node::default() };
    let own = json!({"status": {"addresses": [{"type": "InternalIP", "address": OWN}]}});
    let own = &OwnAddresses::of(&from_value(own).unwrap(), ProxyMode::Nftables);
    let mut planned = crate::plan::plan(&from_value(service).unwrap(), &[] as &[&EndpointSlice], node);

    let is_local = |address| [ip(OWN), ip(SECONDARY)].contains(&address);
    let messages =
        PortFilter { ports, node, own, mode, serves_localhost: true, is_local }.apply(&mut planned);
    let frontends = &planned.ports.values().next().unwrap().frontends;
    assert!(frontends.values().any(|access| access.frontend_type == FrontendType::ClusterIp));
    (frontends.len() == 2, messages.concat())
}

#[test]
fn protected_ports_are_refused_in_every_mode_and_others_are_served() {
    for mode in [ProxyMode::Nftables, ProxyMode::Iptables, ProxyMode::Ipvs] {
        for (service, user) in [
            (external_ip(OWN, 9000), Some(LISTENER)),
            (external_ip(OWN, 10250), Some("the kubelet")),
            (external_ip(SERVER, 7443), Some(API_SERVER)),
            (external_ip(SERVER_EXTERNAL, 7443), Some(API_SERVER)),
            (external_ip("10.43.0.1", 443), Some(API_SERVER)),
            (external_ip("10.43.0.10", 53), Some("cluster DNS")),
            (status_ip(SERVER, 2380), Some("etcd")),
            (status_ip("127.0.0.1", 8001), Some(LISTENER)),
            (status_ip("127.0.0.1", 40000), Some(LISTENER)),
            (node_port("TCP", 9000), Some(LISTENER)),
            (node_port("UDP", 8472), Some("the pod network")),
            (node_port("UDP", 9001), Some(LISTENER)),
            (node_port("UDP", 9000), None),
            (node_port("TCP", 9001), None),
            (external_ip(OWN, 8001), None),
            (external_ip(OWN, 7443), None),
            (external_ip(UNRELATED, 2379), None),
            (status_ip(SECONDARY, 9000), None),
        ] {
            let (is_served, message) = filter(&protected(), service.clone(), mode);
            assert_eq!(is_served, user.is_none(), "{service} {mode:?}");
            assert!(user.map_or(message.is_empty(), |user| message.contains(user)), "{service}: {message}");
        }
    }
}

#[test]
fn a_listener_on_localhost_leaves_a_node_port_its_other_addresses() {
    let message = "127.0.0.1:8001/tcp is not served on node here, because a part of Skiff uses it";
    assert_eq!(filter(&protected(), node_port("TCP", 8001), ProxyMode::Nftables), (true, message.to_owned()));
}

#[test]
fn an_address_that_no_known_node_lists_may_still_be_a_machines() {
    assert!(!filter(&protected(), external_ip(SECONDARY, 9000), ProxyMode::Nftables).0);
    assert!(!filter(&ProtectedPorts::default(), external_ip(UNRELATED, 2379), ProxyMode::Nftables).0);
}

#[test]
fn only_ipvs_mode_leaves_all_ports_of_another_node_to_that_node() {
    let service = external_ip(SERVER, 80);
    for (mode, is_left) in [(ProxyMode::Ipvs, true), (ProxyMode::Nftables, false)] {
        assert_eq!(protected().needs_nodes(&from_value(service.clone()).unwrap(), mode), is_left);
        assert_eq!(filter(&protected(), service.clone(), mode), (!is_left, String::new()));
    }
}

#[test]
fn optional_ports_are_protected_only_in_clusters_that_use_them() {
    let control_plane_vip = Some(SocketAddr::new(ip(UNRELATED), 7443));
    let using = ProtectedPorts {
        optional: OptionalPorts { wireguard: Some(51820), control_plane_vip },
        ..protected()
    };

    for (service, mode, is_served) in [
        (node_port("UDP", 51820), ProxyMode::Nftables, false),
        (external_ip(UNRELATED, 7443), ProxyMode::Nftables, false),
        (external_ip(UNRELATED, 80), ProxyMode::Nftables, true),
        (external_ip(UNRELATED, 80), ProxyMode::Ipvs, false),
    ] {
        assert!(filter(&protected(), service.clone(), mode).0, "{service}");
        assert_eq!(filter(&using, service.clone(), mode).0, is_served, "{service} {mode:?}");
    }
}
