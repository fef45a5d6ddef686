//! The nftables table that confines pod addresses to the tunnel, whatever happens to routes and whether or not the agent runs.

use std::io::ErrorKind;

use host::network::ip_family::IpFamily;
use host::network::nft::{Nft, NftError};
use transport::retry::Backoff;

use super::plan::{PORT, Settings};
use crate::plan::WIREGUARD_DEVICE;

const TABLE: &str = "skiff-wireguard";
const RETRY: Backoff = Backoff::from_millis(100, 5000);

/// Creates or replaces the table.
pub(super) async fn install(nft: &dyn Nft, settings: &Settings) -> Result<(), NftError> {
    nft.apply(&(render_removal() + &render_table(settings))).await
}

/// Restores the table whenever another program changes it.
pub(super) async fn keep_installed(
    nft: &dyn Nft,
    settings: &Settings,
    on_installed: impl Fn(),
) -> Result<(), NftError> {
    let mut monitor = nft.monitor(&[TABLE])?;
    loop {
        let mut backoff = RETRY;
        while let Err(error) = install(nft, settings).await {
            tracing::warn!(%error, "failed to restore the nftables table {TABLE}; retrying");
            backoff.wait().await;
        }
        on_installed();
        monitor.recv().await.ok_or_else(|| NftError::Connection(ErrorKind::BrokenPipe.into()))?;
    }
}

/// Removes the table, if it exists. Other backends can do without nftables, so a failure is not fatal.
pub(super) async fn remove(nft: &dyn Nft) {
    match nft.apply(&render_removal()).await {
        Ok(()) => {}
        // Then nothing can have created it.
        Err(NftError::Start(error)) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, "failed to remove the nftables table {TABLE}"),
    }
}

fn render_removal() -> String {
    format!("add table inet {TABLE}\ndelete table inet {TABLE}\n")
}

fn render_table(settings: &Settings) -> String {
    let safe_links = format!(r#"{{ "lo", "{}", "{WIREGUARD_DEVICE}" }}"#, settings.bridge);
    let mut incoming = String::new();
    let mut outgoing = String::new();
    let mut sources = String::new();
    for pods in &settings.cluster_cidrs {
        let ip = IpFamily::of(pods.addr()).nft();
        incoming += &format!("{ip} saddr {pods} iifname != {safe_links} counter drop\n");
        outgoing += &format!("{ip} daddr {pods} oifname != {safe_links} counter drop\n");
        // Peers accept only this node's pod CIDR as a source, not the node address that a process may have bound.
        sources += &format!("oifname \"{WIREGUARD_DEVICE}\" {ip} saddr != {pods} masquerade\n");
    }

    // Only the first translation of a connection applies, so this one keeps hostPorts off the port.
    let own = settings.underlay.address;
    let ip = IpFamily::of(own).nft();
    let own_port = format!("{ip} daddr {own} udp dport {PORT} dnat {ip} to {own}\n");

    let mut script = format!("table inet {TABLE} {{\n");
    for (name, hook, rules) in [
        ("incoming", "filter hook prerouting priority -300", incoming),
        ("outgoing", "filter hook postrouting priority 0", outgoing),
        ("sources", "nat hook postrouting priority 110", sources),
        ("own-port", "nat hook prerouting priority -110", own_port),
    ] {
        script += &format!("chain {name} {{\ntype {hook};\n{rules}}}\n");
    }
    script + "}\n"
}
