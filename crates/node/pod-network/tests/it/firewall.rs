//! The chains that allow pod traffic, with the real iptables and nft.

use host::network::ip_family::IpFamily;
use host::network::iptables::{ALLOW_CHAIN_PREFIX, Backend, Iptables, removal_script};
use host::process::run;
use pod_network::firewall::{self, Config};

use super::{isolated, line};

/// What `nft` prints at the end of each rule of the FORWARD chain.
async fn forward_verdicts() -> Vec<String> {
    let listing = run("nft", &["list", "chain", "ip", "filter", "FORWARD"]).await.expect("a chain");
    let listing = String::from_utf8_lossy(&listing.stdout).into_owned();
    let rules = listing.lines().filter(|line| line.starts_with("\t\t")).skip(1);
    rules.filter_map(|rule| rule.split(' ').next_back().map(str::to_owned)).collect()
}

#[test]
fn pods_are_allowed_in_a_table_that_iptables_cannot_list() {
    isolated(async |_| {
        let config = Config { bridge: "pods", families: vec![IpFamily::V4], services: vec![], dns: vec![] };
        let sync = async || assert_eq!(firewall::sync(&config).await.first(), None);

        // The rule that iptables cannot print is in another chain.
        line("iptables-nft", "-P FORWARD DROP").await;
        line("iptables-nft", "-P INPUT ACCEPT").await;
        line("nft", "add rule ip filter INPUT ct state established,related accept").await;
        sync().await;
        sync().await;
        assert_eq!(forward_verdicts().await, ["SKIFF-ALLOW-FORWARD"]);

        // It is in the same chain, and the jump moves between an explicit drop and the default verdict.
        line("nft", "add rule ip filter FORWARD ct state invalid drop").await;
        line("nft", "add rule ip filter FORWARD counter reject").await;
        sync().await;
        sync().await;
        assert_eq!(forward_verdicts().await, ["drop", "SKIFF-ALLOW-FORWARD", "reject"]);

        // As `skiff uninstall` does.
        let iptables = Iptables { backend: Backend::Nft, family: IpFamily::V4 };
        let saved = iptables.save("filter").await.expect("a listing");
        let script = removal_script(&saved, |chain| chain.starts_with(ALLOW_CHAIN_PREFIX)).expect("a script");
        iptables.restore(&script).await.expect("removed");
        assert_eq!(forward_verdicts().await, ["drop", "reject"]);
        assert!(!iptables.save("filter").await.expect("a listing").contains(ALLOW_CHAIN_PREFIX));
    });
}
