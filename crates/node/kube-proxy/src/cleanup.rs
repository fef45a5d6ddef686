//! Removes the rules of other proxy modes after a mode switch. While two modes coexist both translate alike, so new
//! connections work throughout. Connections through IPVS are cut when it is cleared.

use host::network::ip_family::IpFamily;
use host::network::iptables;
use host::network::nft::{Nft, NftProgram};
use host::process::ProcessError;
use tokio_util::task::TaskTracker;

use crate::iptables::is_own_chain;
use crate::proxier::{ApplyError, ProxyMode};
use crate::rules::TABLE;

/// Cleans up after every mode but this one. `nftables` and `ipvs` share one table, which an ordinary sync converts.
pub async fn remove_other_modes(mode: ProxyMode) -> Result<(), ApplyError> {
    if mode != ProxyMode::Ipvs && host::network::ipvs::clear().await? {
        tracing::info!("removed virtual services left by ipvs mode");
    }

    if mode == ProxyMode::Iptables {
        // Adding it first makes the deletion succeed if it is absent.
        let script = format!("add table ip {TABLE}\ndelete table ip {TABLE}\n");
        NftProgram::new(TaskTracker::new()).apply(&script).await?;
    } else {
        remove_chains().await?;
    }
    Ok(())
}

/// Removes the rules of every mode.
pub async fn remove_all_modes() -> Result<(), ApplyError> {
    let nft = NftProgram::new(TaskTracker::new());
    crate::localhost::disable_or_warn(&nft).await;
    remove_other_modes(ProxyMode::Nftables).await?;
    remove_other_modes(ProxyMode::Iptables).await?;
    crate::listener_guard::remove_table(&nft).await?;
    remove_unused_families(&[]).await
}

/// Removes the table of a family that the cluster no longer has.
pub async fn remove_unused_families(used: &[IpFamily]) -> Result<(), ApplyError> {
    let nft = NftProgram::new(TaskTracker::new());
    for family in IpFamily::ALL.into_iter().filter(|family| !used.contains(family)) {
        // A kernel that cannot list tables of this family has none.
        if nft.list(family, TABLE).await.is_ok_and(|table| table.is_some()) {
            nft.apply(&format!("delete table {} {TABLE}\n", family.nft())).await?;
        }
    }
    Ok(())
}

async fn remove_chains() -> Result<(), ApplyError> {
    let saved = match iptables::save().await {
        // A host without iptables has no chains.
        Err(ProcessError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            return Ok(());
        }
        saved => saved?,
    };

    if let Some(script) = iptables::removal_script(&saved, is_own_chain) {
        iptables::restore(&script, |_| {}).await?;
        tracing::info!("removed chains left by iptables mode");
    }
    Ok(())
}
