//! Assignments of node addresses and ports, and the status that records them.

use jiff::Timestamp;
use serde_json::{from_value, json};

use super::*;

fn node(name: &str, addresses: &[(&str, &str)], labels: &Value) -> NodeFacts {
    let addresses: Vec<Value> =
        addresses.iter().map(|(kind, address)| json!({"type": kind, "address": address})).collect();
    let ready = if name == "down" { "False" } else { "True" };
    let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": ready}]});
    NodeFacts::of(
        &from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status})).unwrap(),
    )
}

fn two_nodes() -> Vec<NodeFacts> {
    let a = node("a", &[("InternalIP", "192.0.2.1"), ("InternalIP", "2001:db8::1")], &json!({}));
    vec![
        a,
        node("b", &[("InternalIP", "192.0.2.2")], &json!({})),
        node("down", &[("InternalIP", "192.0.2.3")], &json!({})),
    ]
}

/// Services are as old as each other, so the first by name wins.
fn service(name: &str, ports: &[i32], mut spec: Value) -> Service {
    spec["type"] = json!("LoadBalancer");
    spec["ports"] = ports.iter().map(|port| json!({"port": port})).collect();
    from_value(json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})).unwrap()
}

/// Plans and writes the status. Only the node `b` has endpoints. Returns `ADDRESSES | PORTS | PROBLEM` by Service.
fn sync(services: &mut [Service], nodes: &[NodeFacts]) -> Vec<String> {
    let all: Vec<&Service> = services.iter().collect();
    let managed: Vec<&Service> = services.iter().filter(|service| status::is_managed(service)).collect();
    let reserved = &Settings::new(Mode::Default, 6443).reserved;
    let endpoint_nodes = |_: &Service| BTreeSet::from(["b".to_owned()]);
    let assignments =
        plan::plan(&managed, &Cluster { services: &all, nodes, reserved, endpoint_nodes: &endpoint_nodes });
    let mut lines = Vec::new();
    for service in services {
        let Some(assignment) = assignments.get(&ObjectKey::of(&*service)) else { continue };
        if let Some(patch) = status::assign(service, assignment, Timestamp::UNIX_EPOCH) {
            service.status = from_value(patch["status"].clone()).unwrap();
        }
        assert_eq!(status::assign(service, assignment, Timestamp::MAX), None, "a second write");
        let addresses: Vec<String> = assignment.addresses.iter().map(ToString::to_string).collect();
        let ports: Vec<String> = assignment.ports.iter().map(|(_, port)| port.to_string()).collect();
        let problem = assignment.problem.as_ref().map_or("", |problem| &problem.message);
        lines.push(format!("{} | {} | {problem}", addresses.join(" "), ports.join(" ")));
    }
    lines
}

#[test]
fn addresses_follow_the_spec() {
    for (spec, expected) in [
        (json!({}), "192.0.2.1 192.0.2.2 | 80 | "),
        (json!({"ipFamilies": ["IPv6"]}), "2001:db8::1 | 80 | "),
        (json!({"ipFamilies": ["IPv6", "IPv4"]}), "192.0.2.1 192.0.2.2 2001:db8::1 | 80 | "),
        (json!({"externalTrafficPolicy": "Local"}), "192.0.2.2 | 80 | "),
        (json!({"loadBalancerIP": "192.0.2.1"}), "192.0.2.1 | 80 | "),
        (json!({"loadBalancerIP": "192.0.2.3"}), " |  | no eligible node is Ready"),
        (
            json!({"loadBalancerIP": "192.0.2.9"}),
            " |  | loadBalancerIP \"192.0.2.9\" is not the address of an eligible node",
        ),
    ] {
        assert_eq!(sync(&mut [service("web", &[80], spec)], &two_nodes()), [expected]);
    }
}

#[test]
fn external_addresses_are_preferred_and_labels_select_nodes() {
    let addresses = [("InternalIP", "192.0.2.4"), ("ExternalIP", "203.0.113.4")];
    for (labels, addresses, expected) in [
        (json!({}), &addresses[..], "203.0.113.4"),
        (
            json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""}),
            &addresses[..],
            "192.0.2.1 192.0.2.2",
        ),
        (json!({"svccontroller.k3s.cattle.io/enablelb": "true"}), &addresses[..1], "192.0.2.4"),
    ] {
        let nodes = [two_nodes(), vec![node("c", addresses, &labels)]].concat();
        assert_eq!(sync(&mut [service("web", &[80], json!({}))], &nodes), [format!("{expected} | 80 | ")]);
    }
}

#[test]
fn a_port_has_one_user() {
    let nodes = &two_nodes()[1..];
    let node_port = json!({"metadata": {"name": "n", "namespace": "shop"}, "spec": {"ports": [{"port": 1, "nodePort": 30080}]}});
    let mut services = [
        service("a", &[81], json!({})),
        service("b", &[80], json!({})),
        service("c", &[80, 443], json!({})),
        service("d", &[6443], json!({})),
        service("e", &[30080], json!({})),
        from_value(node_port).unwrap(),
    ];
    let taken = "port 80/TCP of the nodes is already used by Service shop/b";
    let expected = [
        "192.0.2.2 | 81 | ",
        "192.0.2.2 | 80 | ",
        &format!(" |  | {taken}"),
        " |  | port 6443/TCP of the nodes is already used by the API server",
        " |  | port 30080/TCP of the nodes is already used by Service shop/n",
    ];
    assert_eq!(sync(&mut services, nodes), expected);
    // An older Service that adds the port does not take it away, and keeps its own.
    services[0].spec = service("a", &[80, 81], json!({})).spec;
    assert_eq!(
        sync(&mut services, nodes)[..2],
        [format!("192.0.2.2 | 81 | {taken}"), expected[1].to_owned()]
    );
    assert_eq!(sync(&mut services[2..3], nodes), ["192.0.2.2 | 80 443 | "]);
}

#[test]
fn services_on_different_nodes_share_a_port() {
    let on = |name: &str, address: &str| service(name, &[80], json!({"loadBalancerIP": address}));
    let found = sync(&mut [on("a", "192.0.2.1"), on("b", "192.0.2.2")], &two_nodes());
    assert_eq!(found, ["192.0.2.1 | 80 | ", "192.0.2.2 | 80 | "]);
}

#[test]
fn another_implementation_keeps_its_services() {
    let classed = service("a", &[80], json!({"loadBalancerClass": "example.org/lb"}));
    assert!(!status::is_managed(&classed) && status::release(&classed).is_none());
    assert!(status::unmanaged_problem(&classed, None).unwrap().message.contains("example.org/lb"));
    let mut services = [service("b", &[80], json!({}))];
    sync(&mut services, &two_nodes());
    let released = json!({"loadBalancer": {"ingress": null}, "conditions": null});
    assert_eq!(status::release(&services[0]).unwrap()["status"], released);
    let foreign = json!({"ingress": [{"ip": "198.51.100.1"}]});
    services[0].status.as_mut().unwrap().load_balancer = from_value(foreign.clone()).unwrap();
    assert!(!status::is_managed(&services[0]));
    assert_eq!(
        status::release(&services[0]).unwrap()["status"],
        json!({"loadBalancer": foreign, "conditions": null})
    );
}

#[test]
fn only_a_cluster_with_the_annotation_has_it_on() {
    let new: Namespace =
        from_value(json!({"metadata": {"annotations": {"skiff.dev/servicelb": "enabled"}}})).unwrap();
    let why_off = |mode, namespace: &Namespace| Settings::new(mode, 6443).why_off(Some(namespace));
    assert_eq!(why_off(Mode::Default, &new), None);
    assert!(why_off(Mode::Default, &Namespace::default()).unwrap().contains("kubectl annotate"));
    assert!(why_off(Mode::Off("--disable servicelb"), &new).unwrap().contains("--disable servicelb"));
}

#[test]
fn a_status_that_could_never_be_stored_is_not_built() {
    let nodes: Vec<_> = (1..=100)
        .map(|host| node(&format!("n{host}"), &[("InternalIP", &format!("192.0.2.{host}"))], &json!({})))
        .collect();
    let ports: Vec<i32> = (20_000..21_001).collect();

    let lines = sync(&mut [service("wide", &ports, json!({}))], &nodes);

    assert!(lines[0].contains("more than the 100000 that the status can list"), "{lines:?}");
}
