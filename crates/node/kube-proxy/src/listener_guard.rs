//! Finds the listeners that Skiff's processes have [reserved](transport::reservation), and keeps NAT rules off them.
//!
//! The plan leaves such addresses out (`protected_ports`). The table of this module covers what a plan cannot express: one
//! address of a node port, and the hostPorts of pods.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use host::network::ip_family::IpFamily;
use host::network::nft::{Nft, NftError};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use transport::reservation::{self, Reservation};

use crate::change_tracker::ChangeTracker;
use crate::plan::Protocol;
use crate::protected_ports::{Listeners, is_wildcard_for};

const TABLE: &str = "skiff-listeners";
/// Nothing reports the end of a reservation.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Any local user can ask for a scan.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
/// The most reservations of users other than root.
const MAX_UNPRIVILEGED: usize = 64;

/// Keeps the table and the tracker in step with the reservations.
pub(crate) struct ListenerGuard<'a> {
    nft: &'a dyn Nft,
    tracker: ChangeTracker,
    requests: Option<UnixListener>,
    monitor: Option<mpsc::Receiver<()>>,
    by_root: BTreeSet<Reservation>,
    unprivileged: BTreeSet<Reservation>,
    /// The script that is known to be in the kernel.
    loaded: Option<String>,
    is_failing: bool,
}

impl<'a> ListenerGuard<'a> {
    /// Returns after the first scan, so that the first sync knows the listeners.
    pub async fn start(nft: &'a dyn Nft, tracker: ChangeTracker) -> Self {
        // Not fatal: any local user could take the socket's name.
        let requests = reservation::listen_as_guard().inspect_err(|error| {
            tracing::warn!(%error, "failed to listen for port reservations; they apply after up to {RESCAN_INTERVAL:?}");
        });

        let mut guard = Self {
            nft,
            tracker,
            requests: requests.ok(),
            monitor: None,
            by_root: BTreeSet::new(),
            unprivileged: BTreeSet::new(),
            loaded: None,
            is_failing: false,
        };
        guard.sync_or_warn().await;
        guard
    }

    pub async fn run(mut self) -> Infallible {
        loop {
            let client = tokio::select! {
                Some(client) = accept(self.requests.as_ref()) => Some(client),
                Some(()) = async { self.monitor.as_mut()?.recv().await } => {
                    self.loaded = None;
                    None
                }
                () = tokio::time::sleep(RESCAN_INTERVAL) => None,
            };
            self.sync_or_warn().await;

            // This tells the client that its reservation has been seen.
            drop(client);
            tokio::time::sleep(MIN_SCAN_INTERVAL).await;
        }
    }

    /// Logs only the first of a series of failures.
    async fn sync_or_warn(&mut self) {
        let outcome = self.sync().await;
        if let Err(error) = &outcome
            && !self.is_failing
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to protect the ports of Skiff's listeners; retrying"
            );
        }
        self.is_failing = outcome.is_err();
    }

    async fn sync(&mut self) -> Result<()> {
        let listeners = self.scan().await.context("cannot read the sockets in /proc/net")?;
        let script = render_script(&listeners, &self.tracker.addresses().assigned());
        self.tracker.set_listeners(listeners);

        if self.monitor.is_none() {
            self.monitor = Some(self.nft.monitor(&[TABLE])?);
        }
        if self.loaded.as_ref() != Some(&script) {
            self.nft.apply(&script).await?;
            self.loaded = Some(script);
        }
        Ok(())
    }

    /// The addresses of the reservations that count.
    async fn scan(&mut self) -> std::io::Result<Listeners> {
        let found = Reservation::list()?;
        self.by_root.retain(|known| found.contains(known));
        self.unprivileged.retain(|known| found.contains(known));

        let mut candidates = Vec::new();
        for reservation in found {
            if self.by_root.contains(&reservation) || self.unprivileged.contains(&reservation) {
                continue;
            }
            if reservation.is_by_root() {
                self.by_root.insert(reservation);
            } else if !reservation.is_udp {
                candidates.push(reservation);
            }
        }

        // Other users only keep a port of 127.0.0.1 that they already have. Otherwise they could take the place of a
        // Service there, such as the registry that the node pulls from. No probe shows that for UDP.
        candidates.truncate(MAX_UNPRIVILEGED - self.unprivileged.len());
        let probes =
            candidates.iter().map(|candidate| reservation::reaches_local_listener(candidate.address.port()));
        let outcomes = futures::future::join_all(probes).await;
        for (candidate, has_port) in candidates.into_iter().zip(outcomes) {
            if has_port? {
                self.unprivileged.insert(candidate);
            }
        }

        let mut listeners = BTreeSet::new();
        for reservation in &self.by_root {
            let protocol = if reservation.is_udp { Protocol::Udp } else { Protocol::Tcp };
            listeners.insert((protocol, reservation.address));
        }
        for reservation in &self.unprivileged {
            listeners.insert((Protocol::Tcp, (Ipv4Addr::LOCALHOST, reservation.address.port()).into()));
        }
        Ok(listeners)
    }
}

async fn accept(requests: Option<&UnixListener>) -> Option<UnixStream> {
    match requests?.accept().await {
        Ok((client, _)) => Some(client),
        Err(error) => {
            tracing::warn!(%error, "failed to accept a port reservation");
            None
        }
    }
}

/// Removes the table, if it exists.
pub(crate) async fn remove_table(nft: &dyn Nft) -> Result<(), NftError> {
    nft.apply(&render_script(&BTreeSet::new(), &[])).await
}

/// Replaces the table. Only the first translation of a connection applies, even if it changes nothing, and these chains
/// come before those of Services and hostPorts.
fn render_script(listeners: &Listeners, node_addresses: &[IpAddr]) -> String {
    let mut script = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
    if listeners.is_empty() {
        return script;
    }

    let mut rules = String::new();
    for (protocol, listener) in listeners {
        let mut addresses = vec![listener.ip()];
        if listener.ip().is_unspecified() {
            addresses = [&[Ipv4Addr::LOCALHOST.into()], node_addresses].concat();
            addresses.retain(|address| is_wildcard_for(listener.ip(), *address));
        }
        for address in addresses {
            let ip = IpFamily::of(address).nft();
            let port = format!("{} dport {}", protocol.name(), listener.port());
            rules += &format!("{ip} daddr {address} {port} dnat {ip} to {address}\n");
        }
    }

    script += &format!("table inet {TABLE} {{\n");
    for hook in ["prerouting", "output"] {
        script += &format!("chain {hook} {{\ntype nat hook {hook} priority -110;\n{rules}}}\n");
    }
    script + "}\n"
}
