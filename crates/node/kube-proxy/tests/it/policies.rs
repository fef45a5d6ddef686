//! Load balancers' addresses, source ranges and traffic policies, as clients outside, pods and the node see them.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};

use kube_proxy::ProxyMode;
use kube_proxy::plan::{Access, Frontend, FrontendType, Network, Node, PortPlan, Protocol};
use serde_json::{from_value, json};
use tokio::time::timeout;

use crate::pods::{
    Elsewhere, GATEWAY, NODE, OUTSIDE, SERVICE, SILENCE, Site, address, at, ip, pod, seen_by, send_request,
    serve, site, target,
};
use crate::{World, plan, port};

/// A load balancer address, which is routed to the node.
const BALANCER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

fn balancer(pods: impl IntoIterator<Item = u8>) -> PortPlan {
    port(Frontend::Address(BALANCER.into(), Protocol::Tcp, 80), target(pods, 8080))
}

/// A site whose clients outside send the balancer's addresses to the node, with a pod on another node that is outside.
async fn routed() -> Site {
    let site = site().await;
    let via = NODE.to_string();
    site.outside.run(async move { ip(&["route", "add", "198.51.100.0/24", "via", &via]).await }).await;
    ip(&["route", "add", "198.51.100.0/24", "dev", "cni0"]).await;
    for (there, name) in site.pods.iter().zip(1..) {
        serve(there, name).await;
    }
    site
}

async fn silent(client: &Elsewhere, to: Ipv4Addr) -> bool {
    client.run(timeout(SILENCE, send_request(at(to, 80)))).await.is_err()
}

every_mode!(a_load_balancers_address_leads_to_pods_and_refuses_without_any);
async fn a_load_balancers_address_leads_to_pods_and_refuses_without_any(mut world: World) {
    let site = routed().await;
    world.apply(&plan([balancer([1])])).await;
    let (name, _) = site.outside.run(send_request(at(BALANCER, 80))).await.unwrap();
    assert_eq!(name, 1);
    let (name, client) = site.pods[1].run(send_request(at(BALANCER, 80))).await.unwrap();
    assert_eq!(
        (name, client),
        (1, GATEWAY.parse().unwrap()),
        "a pod does not leave its node, and is masqueraded"
    );
    assert_eq!(send_request(at(BALANCER, 80)).await.unwrap().0, 1, "nor does the node");
    world.apply(&plan([balancer([])])).await;
    let refused = site.outside.run(send_request(at(BALANCER, 80))).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{refused}");
}

/// GCP's guest agent makes the address local, and health checks come to it from outside the source ranges. In IPVS mode
/// they are refused.
#[test]
fn a_local_address_serves_its_ports_and_leaves_health_checks_to_the_node() {
    for mode in [ProxyMode::Nftables, ProxyMode::Iptables] {
        crate::isolated_in(mode, async |mut world: World| {
            let site = routed().await;
            ip(&["route", "add", "local", &BALANCER.to_string(), "dev", "uplink"]).await;
            let _health = test_support::bind_tcp((Ipv4Addr::UNSPECIFIED, 10256)).await.unwrap();
            let mut port = balancer([1]);
            world.apply(&plan([port.clone()])).await;
            assert_eq!(site.outside.run(send_request(at(BALANCER, 80))).await.unwrap().0, 1);
            port.frontends.values_mut().next().unwrap().sources =
                vec![Network::parse("203.0.113.0/24").unwrap()];
            world.apply(&plan([port])).await;
            assert!(silent(&site.outside, BALANCER).await);
            let probe =
                async { timeout(SILENCE * 10, tokio::net::TcpStream::connect(at(BALANCER, 10256))).await };
            site.outside.run(probe).await.expect("not dropped").expect("not refused");
        });
    }
}

every_mode!(source_ranges_restrict_a_load_balancer_address_and_a_node_port);
async fn source_ranges_restrict_a_load_balancer_address_and_a_node_port(mut world: World) {
    let site = routed().await;
    let restricted = |range: &str| {
        let mut port = balancer([1]);
        let access = port.frontends.values_mut().next().unwrap();
        access.sources = vec![Network::parse("203.0.113.0/24").unwrap(), Network::parse(range).unwrap()];
        let on_node = Access { frontend_type: FrontendType::External, ..access.clone() };
        port.frontends.insert(Frontend::NodePort(Protocol::Tcp, 30080), on_node);
        plan([port])
    };
    world.apply(&restricted("192.0.2.8/29")).await;
    assert_eq!(site.outside.run(send_request(at(BALANCER, 80))).await.unwrap().0, 1, "it is in a range");
    assert_eq!(site.outside.run(send_request(at(NODE, 30080))).await.unwrap().0, 1);
    world.apply(&restricted("192.0.2.16/29")).await;
    assert!(silent(&site.outside, BALANCER).await, "it is in none");
    assert!(site.outside.run(timeout(SILENCE, send_request(at(NODE, 30080)))).await.is_err());
}

every_mode!(external_traffic_that_stays_on_its_node_keeps_its_source);
async fn external_traffic_that_stays_on_its_node_keeps_its_source(mut world: World) {
    let site = routed().await;
    let local = |all: &[u8], here: &[u8]| {
        let mut port = balancer(all.iter().copied());
        let node_port = crate::port(Frontend::NodePort(Protocol::Tcp, 30080), []);
        port.frontends.extend(node_port.frontends);
        port.frontends.values_mut().for_each(|access| access.local_only = true);
        plan([PortPlan { local: target(here.iter().copied(), 8080), ..port }])
    };
    world.apply(&local(&[1, 2], &[2])).await;
    for to in [at(BALANCER, 80), at(NODE, 30080)] {
        assert_eq!(seen_by(&site.outside, to, 10).await, [2].into(), "{to}");
        let (_, client) = site.outside.run(send_request(to)).await.unwrap();
        assert_eq!(client, IpAddr::V4(OUTSIDE), "the pod sees the client's address at {to}");
        // A virtual service cannot distinguish clients, as in upstream's IPVS mode.
        let all = if world.kind == ProxyMode::Ipvs { [2].into() } else { [1, 2].into() };
        assert_eq!(seen_by(&site.pods[0], to, 40).await, all, "what pods reach at {to}");
    }
    world.apply(&local(&[1], &[])).await;
    assert!(silent(&site.outside, BALANCER).await, "none is here, but the Service is not gone");
    let from_pod = site.pods[1].run(send_request(at(BALANCER, 80))).await.unwrap();
    assert_eq!(from_pod, (1, pod(2).into()), "a pod keeps its address");
}

every_mode!(internal_traffic_that_stays_on_its_node_reaches_only_its_pods);
async fn internal_traffic_that_stays_on_its_node_reaches_only_its_pods(mut world: World) {
    let site = routed().await;
    let local = |here: &[u8]| {
        let mut port = port(address(80, Protocol::Tcp), target([1, 2], 8080));
        port.frontends.values_mut().for_each(|access| access.local_only = true);
        plan([PortPlan { local: target(here.iter().copied(), 8080), ..port }])
    };
    world.apply(&local(&[2])).await;
    assert_eq!(seen_by(&site.pods[0], at(SERVICE, 80), 10).await, [2].into());
    world.apply(&local(&[])).await;
    assert!(silent(&site.pods[0], SERVICE).await, "none is here, but the Service is not gone");
}

every_mode!(hints_steer_cluster_traffic_and_leave_local_traffic_alone);
async fn hints_steer_cluster_traffic_and_leave_local_traffic_alone(mut world: World) {
    let site = routed().await;
    let spec = json!({"clusterIP": SERVICE, "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 30080}]});
    let service =
        from_value(json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec})).unwrap();
    let endpoints = [(1, "here", "east"), (2, "there", "west")].map(|(number, node, zone)| {
        json!({"addresses": [pod(number)], "nodeName": node, "hints": {"forZones": [{"name": zone}]}})
    });
    let slice = json!({"addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
    let slices = [Box::new(from_value(slice).unwrap())];
    for (zone, expected) in [("east", vec![1]), ("west", vec![2]), ("north", vec![1, 2])] {
        let node = Node { name: "here".to_owned(), zone: Some(zone.to_owned()), ..Node::default() };
        world.apply(&plan(kube_proxy::plan::plan(&service, &slices, &node).ports.into_values())).await;
        assert_eq!(Vec::from_iter(seen_by(&site.pods[0], at(SERVICE, 80), 40).await), expected, "{zone}");
        assert_eq!(seen_by(&site.outside, at(NODE, 30080), 10).await, [1].into(), "{zone}");
    }
}
