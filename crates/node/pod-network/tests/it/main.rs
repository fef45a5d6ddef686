//! Plans on a real kernel, in an isolated network namespace: applied, damaged, repaired, removed. Needs root.

mod access;
mod firewall;
mod wireguard;

use std::time::Duration;

use host::network::links::{self, Change, Monitor, Underlay};
use host::process::run;
use k8s_openapi::api::core::v1::Node;
use pod_network::plan::{DEVICE, Mode, PROTOCOL, Plan, plan};
use serde_json::json;

/// Runs a scenario on this thread, which has moved into a namespace of its own with one link.
fn isolated(scenario: impl AsyncFnOnce(Underlay)) {
    test_support::isolate_network();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let lines = [
            "link set lo up",
            "link add eth0 type bridge",
            "address add 172.30.0.2/24 dev eth0",
            "link set eth0 up",
            "route add unreachable 10.42.0.0/16",
        ];
        for words in lines {
            line("ip", words).await;
        }
        let address = "172.30.0.2".parse().expect("an address");
        let underlay = links::underlay(address).await.expect("the link has it");
        assert_eq!((underlay.link.as_str(), underlay.mtu, underlay.prefix), ("eth0", 1500, 24));
        scenario(underlay).await;
    });
}

fn planned(others: u8, mode: Mode, underlay: &Underlay) -> Plan {
    let node = |number: u8| -> Node {
        serde_json::from_value(json!({
            "metadata": {
                "name": format!("n{number}"),
                "annotations": {"skiff.local/vtep-mac": format!("0e:53:ac:1e:00:{number:02x}")},
            },
            "spec": {"podCIDRs": [format!("10.42.{number}.0/24"), format!("fd42:0:0:{number:x}::/64")]},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("172.30.0.{number}")}]},
        }))
        .expect("a node")
    };
    let nodes: Vec<Node> = (2..3 + others).map(node).collect();
    plan(&nodes, "n2", mode, underlay)
}

/// The kernel holds the plan and no more.
async fn holds(plan: &Plan) {
    let held = links::overlay_state(DEVICE, PROTOCOL).await.expect("readable");
    let left = pod_network::difference::difference(plan, &held);
    assert!(left.is_empty(), "{left:?} of {held:?}");
    assert_eq!(held.routes.len(), plan.routes.len());
    assert_eq!(held.forwarding.len(), plan.forwarding.len());
}

async fn line(program: &str, words: &str) {
    let words: Vec<&str> = words.split(' ').collect();
    run(program, &words).await.expect("allowed");
}

#[test]
fn a_plan_is_applied_repaired_and_replaced() {
    isolated(async |underlay| {
        let two = planned(2, Mode::Vxlan, &underlay);
        pod_network::apply(&two).await.expect("applied");
        holds(&two).await;
        let route = run("ip", &["route", "get", "10.42.3.7"]).await.expect("a route");
        let route = String::from_utf8_lossy(&route.stdout).into_owned();
        assert!(route.contains("dev skiff-vxlan") && route.contains("src 10.42.2.0"), "{route}");
        run("ip", &["route", "get", "10.42.200.7"]).await.expect_err("no node has this range");

        for (program, damage) in [
            ("ip", "route delete 10.42.3.0/24"),
            ("ip", "neighbour flush dev skiff-vxlan nud permanent"),
            ("bridge", "fdb delete 0e:53:ac:1e:00:03 dev skiff-vxlan dst 172.30.0.3 self"),
            ("ip", "link set skiff-vxlan down"),
            ("ip", "link set skiff-vxlan mtu 1200"),
            ("ip", "link delete skiff-vxlan"),
            ("ip", "address flush dev skiff-vxlan scope global"),
        ] {
            line(program, damage).await;
            pod_network::apply(&two).await.expect("repaired");
            holds(&two).await;
        }
        let one = planned(1, Mode::Vxlan, &underlay);
        pod_network::apply(&one).await.expect("applied");
        holds(&one).await;
        let direct = Plan { routes: Default::default(), ..planned(0, Mode::Direct, &underlay) };
        pod_network::apply(&direct).await.expect("applied");
        holds(&direct).await;
    });
}

#[test]
fn direct_routes_go_by_the_link_itself() {
    isolated(async |underlay| {
        let mut direct = planned(2, Mode::Direct, &underlay);
        direct.routes.retain(|route| route.destination.addr().is_ipv4());
        pod_network::apply(&direct).await.expect("applied");
        holds(&direct).await;
        let route = run("ip", &["route", "get", "10.42.3.7"]).await.expect("a route");
        let route = String::from_utf8_lossy(&route.stdout).into_owned();
        assert!(route.contains("via 172.30.0.3 dev eth0"), "{route}");
    });
}

#[test]
fn changes_are_idempotent_and_a_rejected_one_is_named_without_stopping_the_rest() {
    isolated(async |_| {
        let pods = "10.42.0.0/16".parse().expect("a CIDR");
        for _ in 0..2 {
            let changes = [
                Change::AddBridge("br0".to_owned()),
                Change::DeleteLink("absent".to_owned()),
                Change::DeleteUnreachableRoute(pods),
            ];
            links::apply(changes).await.expect("applied");
        }
        let routes = run("ip", &["route", "show", "type", "unreachable"]).await.expect("listed");
        assert_eq!(routes.stdout, b"");
        let changes = [Change::SetUp("absent".to_owned()), Change::SetUp("br0".to_owned())];
        let error = links::apply(changes).await.expect_err("no such link").to_string();
        assert!(error.contains("link set absent up") && error.contains("No such device"), "{error}");
        assert!(links::all().await.expect("listed").iter().any(|link| link.name == "br0" && link.up));
    });
}

#[test]
fn the_monitor_reports_external_changes() {
    isolated(async |underlay| {
        let plan = planned(2, Mode::Vxlan, &underlay);
        pod_network::apply(&plan).await.expect("applied");
        let mut monitor = Monitor::start().expect("a socket");
        let limit = Duration::from_secs(10);
        for (program, damage) in [
            ("ip", "route delete 10.42.3.0/24"),
            ("ip", "neighbour delete 10.42.3.0 dev skiff-vxlan"),
            ("bridge", "fdb delete 0e:53:ac:1e:00:04 dev skiff-vxlan dst 172.30.0.4 self"),
            ("ip", "link delete skiff-vxlan"),
        ] {
            line(program, damage).await;
            let reported = tokio::time::timeout(limit, monitor.changed()).await;
            reported.unwrap_or_else(|_| panic!("not reported: {damage}")).expect("readable");
        }
    });
}

#[test]
fn a_floating_address_is_never_chosen_as_the_nodes() {
    isolated(async |underlay| {
        let floating = std::net::Ipv4Addr::new(172, 30, 0, 1);
        links::apply([Change::RenewFloatingAddress(underlay.link, floating, 3600)]).await.expect("assigned");
        line("ip", "address delete 172.30.0.2/24 dev eth0").await;

        assert!(links::can_bind(floating.into()));
        assert_eq!(links::host_addresses().expect("listed"), []);
        assert!(links::all().await.expect("listed").iter().all(|link| !link.addresses.contains(&floating)));
    });
}
