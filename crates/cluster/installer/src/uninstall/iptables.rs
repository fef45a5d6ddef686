//! Removes the iptables chains that remain when all pods are gone: those of the portmap plugin, those of kube-proxy's
//! iptables mode, and those that let pod traffic through the host's firewall.

use anyhow::{Context as _, Result};
use api_machinery::value_ext::ValueExt;
use host::ip_family::IpFamily;
use host::iptables::{Iptables, removal_script};
use host::process::{Command, LinuxRunner, Runner};
use offload::PathExt;
use serde_json::Value;

const TABLES: [&str; 3] = ["nat", "filter", "mangle"];
const PREFIXES: [&str; 3] = ["CNI-HOSTPORT-", "KUBE-", "SKIFF-"];

fn is_own_chain(chain: &str) -> bool {
    PREFIXES.iter().any(|prefix| chain.starts_with(prefix))
}

/// Removes the chains. Does nothing on a host without iptables.
pub async fn remove_chains() -> Result<()> {
    let mut removed = false;
    for (family, table) in IpFamily::ALL.into_iter().flat_map(|family| TABLES.map(|table| (family, table))) {
        if family == IpFamily::V6 && !std::path::Path::new("/proc/sys/net/ipv6").is_present() {
            continue;
        }
        for iptables in Iptables::in_use(family, table) {
            let saved =
                iptables.save(table).await.with_context(|| format!("cannot list {}", iptables.name()))?;
            if let Some(script) = removal_script(&saved, is_own_chain) {
                iptables
                    .restore(&script)
                    .await
                    .with_context(|| format!("cannot remove {} chains", iptables.name()))?;
                removed = true;
            }
        }
    }
    if !removed {
        return Ok(());
    }
    // The programs above leave tables without rules behind, also for IPv6.
    for family in ["ip", "ip6"] {
        for table in TABLES {
            drop_if_empty(family, table).await?;
        }
    }
    Ok(())
}

async fn drop_if_empty(family: &str, table: &str) -> Result<()> {
    let list = Command::new("nft").args(["--json", "list", "table", family, table]);
    let output = LinuxRunner.output(&list).await.context("cannot list an nftables table")?;
    if !output.success() {
        // The table does not exist.
        return Ok(());
    }
    let listing: Value = serde_json::from_slice(&output.stdout).context("cannot parse the output of nft")?;
    let entries = listing["nftables"].array_or_empty();
    let only_base_chains = entries.iter().all(|entry| {
        let chain = &entry["chain"];
        let accepting = chain["hook"].is_string() && chain["policy"] == "accept";
        entry.get("metainfo").is_some() || entry.get("table").is_some() || accepting
    });
    if only_base_chains {
        host::nft::delete_table(family, table).await.context("cannot remove an empty nftables table")?;
    }
    Ok(())
}
