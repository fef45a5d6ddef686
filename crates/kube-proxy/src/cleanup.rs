//! Removes the rules of other proxy modes after a mode switch. While two modes coexist both translate alike, so new
//! connections work throughout. Connections through IPVS are cut when it is cleared.

use host::iptables;
use host::nft::{Nft, NftProgram};
use host::process::ProcessError;
use tokio_util::task::TaskTracker;

use crate::iptables::ours;
use crate::proxier::{ApplyError, ProxyMode};
use crate::rules::TABLE;

/// Cleans up after every mode but this one. `nftables` and `ipvs` share one table, which an ordinary sync converts.
pub async fn others(mode: ProxyMode) -> Result<(), ApplyError> {
    if mode != ProxyMode::Ipvs && host::ipvs::clear().await? {
        tracing::info!("removed virtual services left by ipvs mode");
    }
    if mode == ProxyMode::Iptables {
        // Adding it first makes the deletion succeed if it is absent.
        let script = format!("add table ip {TABLE}\ndelete table ip {TABLE}\n");
        NftProgram::new(TaskTracker::new()).apply(&script).await?;
    }
    if mode != ProxyMode::Iptables {
        remove_chains().await?;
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
    if let Some(script) = iptables::removal(&saved, ours) {
        iptables::restore(&script, |_| {}).await?;
        tracing::info!("removed chains left by iptables mode");
    }
    Ok(())
}
