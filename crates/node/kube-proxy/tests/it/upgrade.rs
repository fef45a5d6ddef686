//! The rules that the previous release leaves in the kernel are replaced while connections go on.
//!
//! The fixtures are the output of `nft list table ip skiff-proxy` and `iptables-save` beside that release's `skiff kube-proxy`.

use std::cell::Cell;
use std::net::IpAddr;

use host::process::{Command, LinuxRunner, Runner};
use kube_proxy::ProxyMode;
use kube_proxy::plan::{Frontend, Node, Plan, Protocol};
use serde_json::{from_value, json};

use crate::pods::{NODE, SERVICE, at, pod, send_request, serve, site};
use crate::{World, isolated_in, output_of};

/// The Service that the fixtures were saved with.
fn released_plan() -> Plan {
    let spec = json!({"clusterIP": SERVICE, "ports": [{"port": 80, "nodePort": 30080}]});
    let service = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec});
    let slice =
        json!({"addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": [{"addresses": [pod(1)]}]});
    let slices = [Box::new(from_value(slice).unwrap())];
    let planned = kube_proxy::plan::plan(&from_value(service).unwrap(), &slices, &Node::default());
    Plan { ports: planned.ports, ..Plan::default() }
}

async fn upgrade_under_traffic(mut world: World, load_released_rules: Command, plan: Plan) {
    let site = site().await;
    serve(&site.pods[0], 1).await;
    LinuxRunner.run(&load_released_rules).await.unwrap();
    let is_upgraded = Cell::new(false);
    let connect = async || {
        assert_eq!(site.outside.run(send_request(at(NODE, 30080))).await.unwrap().0, 1);
        assert_eq!(site.pods[1].run(send_request(at(SERVICE, 80))).await.unwrap(), (1, IpAddr::V4(pod(2))));
    };
    connect().await;
    let upgrade = async {
        world.mode.install_base_rules().await.unwrap();
        world.apply(&plan).await;
        is_upgraded.set(true);
    };
    let traffic = async {
        for _ in (0..5000).take_while(|_| !is_upgraded.get()) {
            connect().await;
        }
    };
    tokio::join!(upgrade, traffic);
    connect().await;
    if world.kind == ProxyMode::Nftables {
        assert!(crate::packets::holds(&world, &plan).await.is_empty());
    }
}

#[test]
fn nftables() {
    let fixture = include_str!("../fixtures/rules-0.5.0.nft");
    isolated_in(ProxyMode::Nftables, async |world| {
        upgrade_under_traffic(world, Command::new("nft").args(["-f", "-"]).stdin(fixture), released_plan())
            .await
    });
}

/// The previous release had slots for every Service.
#[test]
fn nftables_from_slots_to_a_chain_that_lists_the_backends() {
    let fixture = include_str!("../fixtures/rules-0.5.0.nft");
    let mut plan = released_plan();
    for port in plan.ports.values_mut() {
        port.cluster = port.cluster.repeat(200);
    }
    isolated_in(ProxyMode::Nftables, async |world| {
        upgrade_under_traffic(world, Command::new("nft").args(["-f", "-"]).stdin(fixture), plan.clone()).await
    });
}

#[test]
fn iptables() {
    let fixture = include_str!("../fixtures/rules-0.5.0.iptables");
    isolated_in(ProxyMode::Iptables, async |world| {
        upgrade_under_traffic(world, Command::new("iptables-restore").stdin(fixture), released_plan()).await;
        // A restart with another node port changes no chain's name or length.
        let mut moved = released_plan();
        for port in moved.ports.values_mut() {
            let (_, access) = port.frontends.pop_last().unwrap();
            port.frontends.insert(Frontend::NodePort(Protocol::Tcp, 30081), access);
        }
        World::new(ProxyMode::Iptables).apply(&moved).await;
        let rules = output_of("iptables-save", &[]).await;
        assert!(rules.contains("--dport 30081") && !rules.contains("--dport 30080"), "{rules}");
    });
}
