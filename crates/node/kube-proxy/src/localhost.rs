//! The kernel's part in serving Services on 127.0.0.1: `route_localnet`, and the rules that make it safe.
//!
//! Without that sysctl, a connection from 127.0.0.1 cannot be routed to a pod. With it, the kernel also accepts packets
//! for 127.0.0.0/8 from the network, which opens every program that listens on loopback to its neighbours and to pods
//! (CVE-2020-8558). So it is on only while a table drops those packets. The table is not the proxy's own, because it
//! must stay when a version without this feature rewrites that.

use host::network::ip_family::IpFamily;
use host::network::nft::{Nft, NftError};
use host::system::tunables::{SYSCTL_CHECK_INTERVAL, ensure_sysctl, sysctl};
use tokio::sync::mpsc;

const TABLE: &str = "skiff-localnet";
const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";

/// Why `route_localnet` cannot be turned on or off.
#[derive(Debug, thiserror::Error)]
pub enum LocalhostError {
    /// The table cannot be read or written.
    #[error(transparent)]
    Rules(#[from] NftError),
    /// The sysctl cannot be set.
    #[error(transparent)]
    Sysctl(#[from] std::io::Error),
}

/// The chain runs before NAT, where replies from pods do not have a loopback address yet.
fn script() -> String {
    format!(
        "add table ip {TABLE}\ndelete table ip {TABLE}\ntable ip {TABLE} {{\nchain martians {{\n\
         type filter hook prerouting priority -300; policy accept;\n\
         ip daddr 127.0.0.0/8 iif != \"lo\" drop\nip saddr 127.0.0.0/8 iif != \"lo\" drop\n}}\n}}\n"
    )
}

/// Loads the table, and then sets the sysctl. Returns the signal that another program changed the table.
pub async fn enable(nft: &dyn Nft) -> Result<mpsc::Receiver<()>, LocalhostError> {
    let monitor = nft.monitor(&[TABLE])?;
    load(nft).await?;
    Ok(monitor)
}

async fn load(nft: &dyn Nft) -> Result<(), LocalhostError> {
    nft.apply(&script()).await?;
    Ok(ensure_sysctl(ROUTE_LOCALNET, 1)?)
}

/// Restores the table whenever another program, such as a firewall, changes it or the sysctl. Returns if the monitor ends.
pub async fn restore_on_change(nft: &dyn Nft, mut monitor: mpsc::Receiver<()>) {
    loop {
        tokio::select! {
            change = monitor.recv() => if change.is_none() {
                return;
            },
            () = wait_until_turned_off() => tracing::info!(name = ROUTE_LOCALNET, "restoring a sysctl"),
        }

        let mut backoff = transport::retry::Backoff::from_millis(500, 5000);
        while let Err(error) = restore(nft).await {
            tracing::warn!(%error, "failed to restore the rules for Services on localhost; retrying");
            backoff.wait().await;
        }
    }
}

async fn wait_until_turned_off() {
    loop {
        tokio::time::sleep(SYSCTL_CHECK_INTERVAL).await;
        if sysctl(ROUTE_LOCALNET).is_ok_and(|value| value == 0) {
            return;
        }
    }
}

/// The sysctl is off for as long as the table may be missing.
async fn restore(nft: &dyn Nft) -> Result<(), LocalhostError> {
    let closed = ensure_sysctl(ROUTE_LOCALNET, 0);
    load(nft).await?;
    Ok(closed?)
}

/// Undoes [`enable`]. Without the table, the sysctl is another program's and stays.
pub async fn disable(nft: &dyn Nft) -> Result<(), LocalhostError> {
    if nft.list(IpFamily::V4, TABLE).await?.is_some() {
        ensure_sysctl(ROUTE_LOCALNET, 0)?;
        nft.apply(&format!("delete table ip {TABLE}\n")).await?;
    }
    Ok(())
}

/// Like [`disable`], but logs a failure, after which the table still protects the host.
pub(crate) async fn disable_or_warn(nft: &dyn Nft) {
    if let Err(error) = disable(nft).await {
        tracing::warn!(%error, "failed to remove the rules for Services on localhost");
    }
}
