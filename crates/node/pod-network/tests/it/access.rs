//! What the rules against other machines start from, before the API server has responded.

use host::network::nft::NftProgram;
use host::process::run;
use pod_network::Mode;
use pod_network::access::{Access, Clients, Settings, UpgradeTrial};

use super::{isolated, line, planned};

fn settings(mode: Option<Mode>) -> Settings {
    Settings {
        mode,
        bridge: "skiff-pods",
        addresses: vec!["172.30.0.2".parse().unwrap()],
        direct_links: Vec::new(),
        pods: host::network::parse_cidrs("10.42.0.0/16,fd42::/56").unwrap(),
        services: host::network::parse_cidrs("10.43.0.0/16,fd43::/112").unwrap(),
        clients: Clients::default(),
    }
}

/// Starts as an agent does, and returns the ruleset on one line.
async fn install(settings: Settings) -> String {
    install_during(None, settings).await
}

async fn install_during(trial: Option<UpgradeTrial>, settings: Settings) -> String {
    Access::install(settings, &NftProgram::new(Default::default()), trial).await.expect("installed");
    let listing = run("nft", &["list", "ruleset"]).await.expect("listed").stdout;
    String::from_utf8_lossy(&listing).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_nodes_and_ranges_that_the_kernel_knows_stay_admitted() {
    for mode in [Mode::Vxlan, Mode::Direct] {
        isolated(async |underlay| {
            // The previous release has left only routes.
            let mut plan = planned(1, mode, &underlay);
            plan.routes.retain(|route| route.destination.addr().is_ipv4());
            pod_network::apply(&plan).await.expect("applied");
            let rules = install(settings(Some(mode))).await;
            assert!(rules.contains("{ 172.30.0.2, 172.30.0.3 }"), "{rules}");

            line("nft", "add element ip skiff-access nodes { 192.0.2.7 }").await;
            line("nft", "add element ip skiff-access services { 10.50.0.0/24 }").await;
            let rules = install(settings(Some(mode))).await;
            assert!(
                rules.contains("192.0.2.7") && rules.contains("{ 10.43.0.0/16, 10.50.0.0/24 }"),
                "{rules}"
            );
        });
    }
}

fn set_forwarding(value: &str) {
    for name in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/net/{name}"), value).expect("a sysctl");
    }
}

#[test]
fn with_wireguard_the_address_of_a_node_admits_nobody() {
    isolated(async |_| {
        assert!(install(settings(Some(Mode::Direct))).await.contains("saddr @nodes accept"));
        let rules = install(settings(Some(Mode::WireGuard))).await;
        assert!(rules.contains("jump admit") && !rules.contains("@nodes accept"), "{rules}");
    });
}

#[test]
fn an_upgrade_on_trial_creates_no_table_but_updates_one() {
    isolated(async |_| {
        let trial = || Some(UpgradeTrial::default());
        set_forwarding("1");
        assert_eq!(install_during(trial(), settings(Some(Mode::Vxlan))).await, "");

        install(settings(Some(Mode::Vxlan))).await;
        let mut opened = settings(Some(Mode::Vxlan));
        opened.clients.allowed.push("192.0.2.0/24".parse().unwrap());
        assert!(install_during(trial(), opened).await.contains("192.0.2.0/24"));
    });
}

#[test]
fn with_another_plugin_only_a_host_that_did_not_forward_gets_rules() {
    isolated(async |_| {
        set_forwarding("1");
        assert!(install(settings(Some(Mode::Vxlan))).await.contains("jump admit"));
        assert_eq!(install(settings(None)).await, "");

        set_forwarding("0");
        let rules = install(settings(None)).await;
        assert!(rules.contains(r#"iifname != "eth0" accept"#) && !rules.contains("jump admit"), "{rules}");

        // A restart finds forwarding on, and another link.
        set_forwarding("1");
        line("ip", "link add vpn0 type bridge").await;
        assert_eq!(install(settings(None)).await, rules);
    });
}
