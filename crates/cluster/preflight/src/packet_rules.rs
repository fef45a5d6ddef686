//! Tries each kind of nftables rule that a node writes. That depends on the kernel's modules and on the version of nft.

use host::network::nft::{Nft, NftError, NftProgram};
use host::system::distribution::install_command;

use crate::finding::Finding;
use crate::setup::{Node, Runtime};

const TABLE: &str = "skiff-self-test";

/// Rules that one feature needs. Their chains have no hook, so no packet meets them.
struct Sample {
    feature: &'static str,
    family: &'static str,
    modules: &'static str,
    rules: String,
}

fn service_sample(family: &'static str) -> Sample {
    let address = if family == "ip" { "ipv4_addr" } else { "ipv6_addr" };
    let rules = format!(
        "map backends {{ type {address} . inet_proto . inet_service : {address} . inet_service; }}
         set clients {{ type {address}; size 65536; flags dynamic,timeout; }}
         chain services {{
           update @clients {{ {family} saddr timeout 1s }}
           meta l4proto tcp dnat {family} to {family} daddr . meta l4proto . th dport map @backends
           ct state new masquerade fully-random
           fib daddr type != local reject
           numgen random mod 2 vmap {{ 0 : accept, 1 : drop }}
         }}"
    );

    Sample {
        feature: "Services",
        family,
        modules: "nft_ct nft_nat nft_masq nft_numgen nft_fib_inet nft_reject_inet",
        rules,
    }
}

fn samples(node: &Node) -> Vec<Sample> {
    let mut samples = Vec::new();
    if node.nftables_services {
        for address in &node.addresses {
            samples.push(service_sample(if address.is_ipv4() { "ip" } else { "ip6" }));
        }
    }

    if node.network_policy {
        let rules = "chain policies { ct state established accept; fib saddr type { local, anycast } accept; \
                     ip saddr { 192.0.2.1-192.0.2.9, 192.0.2.20 } drop; }";
        samples.push(Sample {
            feature: "NetworkPolicies",
            family: "inet",
            modules: "nft_ct nft_fib_inet",
            rules: rules.to_owned(),
        });
    }

    if matches!(node.runtime, Runtime::Builtin { .. }) && node.cni_plugins.is_some() {
        let rules = "chain ports { fib daddr type local tcp dport 1 dnat ip to 192.0.2.1:1; masquerade; }";
        samples.push(Sample {
            feature: "hostPorts",
            family: "inet",
            modules: "nft_nat nft_masq nft_fib_inet",
            rules: rules.to_owned(),
        });
    }
    samples
}

/// Writes the samples, and deletes them in the same transaction. So the machine's rules never change.
async fn write_and_delete(samples: &[Sample]) -> Result<(), NftError> {
    let mut script = String::new();
    for (index, Sample { family, rules, .. }) in samples.iter().enumerate() {
        script += &format!(
            "table {family} {TABLE}-{index} {{\n{rules}\n}}\ndelete table {family} {TABLE}-{index}\n"
        );
    }
    NftProgram::new(Default::default()).apply(&script).await
}

/// Returns a failure for each feature whose rules are refused, or else one finding.
pub async fn try_packet_rules(node: &Node) -> Vec<Finding> {
    let samples = samples(node);
    if samples.is_empty() || (!node.kube_proxy && host::system::access::find_program("nft").is_none()) {
        return vec![Finding::unknown("this node writes no nftables rules")];
    }
    if !host::system::access::administers_network() {
        return vec![Finding::unknown("only root can try packet rules")];
    }

    match write_and_delete(&samples).await {
        Ok(()) => {
            let mut features: Vec<&str> = samples.iter().map(|sample| sample.feature).collect();
            features.dedup();
            vec![Finding::passed(format!("the kernel accepts the rules for {}", features.join(", ")))]
        }
        Err(error @ NftError::Start(_)) => {
            vec![Finding::failure(error.to_string(), format!("Install it: {}", install_command("nftables")))]
        }
        Err(_) => find_refused(&samples).await,
    }
}

async fn find_refused(samples: &[Sample]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for sample in samples {
        let Err(error) = write_and_delete(std::slice::from_ref(sample)).await else { continue };
        // nft's further lines only repeat the rule.
        let message = error.to_string();
        let reason = message.lines().next().unwrap_or_default();

        findings.push(Finding::failure(
            format!("the rules for {} cannot be written: {reason}", sample.feature),
            format!(
                "Load the kernel's modules (modprobe -a {}), and use nft 1.0.2 or later ({}).",
                sample.modules,
                install_command("nftables")
            ),
        ));
    }
    findings
}
