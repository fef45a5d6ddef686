//! What happens to connections that no endpoint takes, and which ones are masqueraded how.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};

use host::process;
use kube_proxy::ProxyMode;
use kube_proxy::nftables::Nftables;
use kube_proxy::plan::{Frontend, FrontendType, HealthCheck, Plan, Protocol, Ranges};
use kube_proxy::rules::Translator;
use tokio::net::{TcpStream, UdpSocket};

use crate::pods::{GATEWAY, NODE, OUTSIDE, at, ip, pod, send_request, serve, site, target};
use crate::{World, isolated_in, plan, port, ranges};

every_mode!(ports_without_endpoints_do_not_reach_a_program_of_the_node);
async fn ports_without_endpoints_do_not_reach_a_program_of_the_node(mut world: World) {
    let site = site().await;
    let frontends =
        [Frontend::NodePort(Protocol::Tcp, 30080), Frontend::Address(NODE.into(), Protocol::Tcp, 8080)];
    world.apply(&plan(frontends.map(|frontend| port(frontend, [])))).await;
    for number in [30080, 8080] {
        let _program = test_support::bind_tcp((Ipv4Addr::UNSPECIFIED, number)).await.unwrap();
        for client in [&site.outside, &site.pods[0]] {
            let refused = client.run(TcpStream::connect(at(NODE, number))).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "port {number}");
        }
    }
}

every_mode!(an_added_service_cidr_is_rejected_and_masqueraded_like_the_first);
async fn an_added_service_cidr_is_rejected_and_masqueraded_like_the_first(mut world: World) {
    let site = site().await;
    serve(&site.pods[0], 1).await;
    ip(&["route", "add", "default", "via", &OUTSIDE.to_string()]).await;
    let cluster_ip = Ipv4Addr::new(10, 44, 0, 5);
    let mut web = port(Frontend::Address(cluster_ip.into(), Protocol::Tcp, 80), target([1], 8080));
    web.frontends.values_mut().for_each(|access| access.frontend_type = FrontendType::ClusterIp);
    let services = plan([web]);
    world.apply(&services).await;
    // One of them overlaps the configured CIDR, and one is of the other family.
    let added_services =
        ["10.44.0.0/24", "10.43.0.0/20", "fd44::/112"].map(|cidr| cidr.parse().unwrap()).into();
    world.mode.set_ranges(&Ranges { added_services, ..ranges() });
    world.apply(&services).await;
    assert_eq!(send_request(at(cluster_ip, 80)).await.unwrap(), (1, GATEWAY.parse().unwrap()));
    assert_eq!(site.pods[1].run(send_request(at(cluster_ip, 80))).await.unwrap(), (1, pod(2).into()));
    let refused = site.pods[1].run(send_request(at(cluster_ip, 81))).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

every_mode!(egress_gets_a_random_port_and_multicast_keeps_its_source);
async fn egress_gets_a_random_port_and_multicast_keeps_its_source(mut world: World) {
    const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
    let site = site().await;
    world.apply(&Plan::default()).await;
    let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 5000));
    let outside = site.outside.run(bind()).await.unwrap();
    let member = site.pods[1].run(bind()).await.unwrap();
    member.join_multicast_v4(GROUP, pod(2)).unwrap();
    let client = site.pods[0].run(bind()).await.unwrap();
    let source_seen_by = async |receiver: &UdpSocket, address| {
        client.send_to(b"x", at(address, 5000)).await.unwrap();
        let receiving = receiver.peek_sender();
        tokio::time::timeout(std::time::Duration::from_secs(10), receiving).await.unwrap().unwrap()
    };
    assert_eq!(source_seen_by(&member, GROUP).await, at(pod(1), 5000));
    assert_eq!(source_seen_by(&outside, OUTSIDE).await.ip(), IpAddr::V4(NODE));
    // A random port may be the original one, so the rules are read instead.
    let (program, arguments, masquerade, random): (_, &[&str], _, _) = match world.kind {
        ProxyMode::Iptables => ("iptables-save", &[], "-j MASQUERADE", " --random-fully"),
        ProxyMode::Nftables | ProxyMode::Ipvs => {
            ("nft", &["list", "ruleset"], " masquerade ", "fully-random")
        }
    };
    let rules = crate::output_of(program, arguments).await;
    let random_count = rules.matches(&format!("{masquerade}{random}")).count();
    assert!(random_count > 0 && random_count == rules.matches(masquerade).count(), "{rules}");
}

#[test]
fn health_check_node_ports_pass_a_firewall_that_drops_by_default() {
    isolated_in(ProxyMode::Iptables, async |mut world| {
        let site = site().await;
        process::run("iptables", &["-P", "INPUT", "DROP"]).await.unwrap();
        let _health = test_support::bind_tcp((Ipv4Addr::UNSPECIFIED, 31000)).await.unwrap();
        world.apply(&Plan::default()).await;
        let health =
            [(("shop".to_owned(), "web".to_owned()), HealthCheck { port: 31000, endpoints: 0 })].into();
        world.apply(&Plan { health, ..Plan::default() }).await;
        let connecting = TcpStream::connect(at(NODE, 31000));
        let limit = std::time::Duration::from_secs(10);
        site.outside
            .run(async move { tokio::time::timeout(limit, connecting).await })
            .await
            .unwrap()
            .unwrap();
    });
}

/// IPVS mode's nftables rules need no IPVS to load, so they are checked on every kernel.
#[test]
fn the_rules_of_ipvs_mode_load_with_both_policies_and_an_added_cidr() {
    isolated_in(ProxyMode::Nftables, async |mut world| {
        let ranges = Ranges { added_services: vec!["10.45.0.0/24".parse().unwrap()], ..ranges() };
        let translator = Translator::VirtualServer([NODE].into());
        world.mode = Box::new(Nftables::with_translator(world.nft.clone(), translator, &ranges));
        let ports = [(30080, false), (30081, true)].map(|(number, local_only)| {
            let mut port = port(Frontend::NodePort(Protocol::Tcp, number), target([1], 8080));
            port.frontends.values_mut().for_each(|access| access.local_only = local_only);
            port
        });
        world.apply(&plan(ports)).await;
        let rules = crate::output_of("nft", &["list", "ruleset"]).await;
        for expected in
            ["30080 : goto serve-marked", "30081 : goto serve-own-marked", "10.45.0.0/24", "fully-random"]
        {
            assert!(rules.contains(expected), "{expected}: {rules}");
        }
    });
}
