//! Removes the iptables chains that remain when all pods are gone: those of the portmap plugin, those of kube-proxy's
//! iptables mode, and those that let pod traffic through the host's firewall.

use anyhow::{Context as _, Result};
use api_machinery::value_ext::ValueExt;
use host::network::ip_family::IpFamily;
use host::network::iptables::{Iptables, removal_script};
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
    for family in IpFamily::ALL {
        if family == IpFamily::V6 && !std::path::Path::new("/proc/sys/net/ipv6").is_present() {
            continue;
        }
        for table in TABLES {
            removed |= remove_chains_of_table(family, table).await?;
        }
    }
    if !removed {
        return Ok(());
    }

    // iptables-nft leaves nftables tables without rules behind, also for IPv6.
    for family in ["ip", "ip6"] {
        for table in TABLES {
            delete_table_if_empty(family, table).await?;
        }
    }
    Ok(())
}

/// Returns whether there was anything to remove.
async fn remove_chains_of_table(family: IpFamily, table: &str) -> Result<bool> {
    let mut removed = false;
    for iptables in Iptables::in_use(family, table) {
        let saved = iptables.save(table).await.with_context(|| format!("cannot list {}", iptables.name()))?;
        let Some(script) = removal_script(&saved, is_own_chain) else { continue };

        iptables
            .restore(&script)
            .await
            .with_context(|| format!("cannot remove {} chains", iptables.name()))?;
        removed = true;
    }
    Ok(removed)
}

async fn delete_table_if_empty(family: &str, table: &str) -> Result<()> {
    let list = Command::new("nft").args(["--json", "list", "table", family, table]);
    let output = LinuxRunner.output(&list).await.context("cannot list an nftables table")?;
    if !output.success() {
        // The table does not exist.
        return Ok(());
    }

    let listing: Value = serde_json::from_slice(&output.stdout).context("cannot parse the output of nft")?;
    if listing["nftables"].array_or_empty().iter().all(has_no_effect) {
        host::network::nft::delete_table(family, table)
            .await
            .context("cannot remove an empty nftables table")?;
    }
    Ok(())
}

/// Whether an entry of nft's listing only describes the table, or is a base chain that accepts by default.
fn has_no_effect(entry: &Value) -> bool {
    let chain = &entry["chain"];
    let is_accepting = chain["hook"].is_string() && chain["policy"] == "accept";
    entry.get("metainfo").is_some() || entry.get("table").is_some() || is_accepting
}
