//! The encrypted pod network: one device of the kernel's WireGuard, with every other node as a peer.
//!
//! The private key exists only in that device. It outlasts the agent, and a reboot replaces it. A node publishes its public
//! key in its Node, which no other node may write.

mod guard;
mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use host::network::links::{self, Change, LinkError};
use host::network::nft::{Nft, NftError};
use host::network::wireguard::{self, Device, PublicKey, WireGuardError};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

pub use self::plan::{KEY_ANNOTATION, PORT, Settings, encode_key};
use crate::difference::address_changes;
use crate::kernel;
use crate::plan::{DEVICE, Mode, PROTOCOL, Plan, WIREGUARD_DEVICE, pod_mtu};

/// Nothing reports the end of a session, or another program's changes to the peers.
pub(crate) const RESYNC_INTERVAL: Duration = Duration::from_secs(plan::ATTEMPT_SECONDS);

/// Why the tunnel cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The kernel lacks WireGuard, or rejected a key or peer.
    #[error(transparent)]
    Device(#[from] WireGuardError),
    /// The device, an address or a route was rejected.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The device cannot listen.
    #[error("UDP port {PORT} is in use; give the host's other WireGuard device or program another port")]
    PortInUse,
    /// The rules that prevent cleartext were rejected.
    #[error("cannot confine pod traffic to WireGuard: {0}")]
    Guard(#[from] NftError),
}

/// This node's end of the encrypted network. Clones share it.
#[derive(Clone, Debug)]
pub struct Tunnel {
    settings: Settings,
    problem: watch::Sender<Option<String>>,
    /// Why the rules that prevent cleartext are not installed yet. The device waits for them.
    guard_failure: watch::Sender<Option<String>>,
}

/// The result of [`Tunnel::sync`].
#[derive(Debug)]
pub struct Synced {
    /// The key to publish. `None` while this node cannot receive.
    pub public_key: Option<PublicKey>,
    /// The first failure. One rejected route or peer does not keep the others from working.
    pub outcome: Result<(), TunnelError>,
}

impl Tunnel {
    /// Closes the unencrypted paths that another backend left, and creates the device. Needs no API server.
    ///
    /// A node without the device or without `nft` still starts, so that its Node can tell of the [problem](Self::problem).
    pub async fn prepare(settings: Settings, nft: &dyn Nft) -> Result<Self, TunnelError> {
        let mut kept = Plan::default();
        let routes = links::overlay_state(DEVICE, PROTOCOL).await?.routes;
        kept.routes.extend(routes.into_iter().filter(|route| route.link == WIREGUARD_DEVICE));
        kernel::apply(&kept).await?;
        let installed = guard::install(nft, &settings).await;
        let guard_failure =
            watch::Sender::new(installed.err().map(|error| TunnelError::Guard(error).to_string()));

        let tunnel = Self { settings, problem: watch::Sender::new(None), guard_failure };
        tunnel.ensure_device_or_report().await;
        Ok(tunnel)
    }

    /// Why the device does not work, for as long as it does not.
    pub fn problem(&self) -> watch::Receiver<Option<String>> {
        self.problem.subscribe()
    }

    /// Restores the rules that prevent cleartext whenever another program removes them.
    pub(crate) async fn keep_guard(&self, nft: &dyn Nft) -> Result<(), TunnelError> {
        let on_installed = || drop(self.guard_failure.send_replace(None));
        Ok(guard::keep_installed(nft, &self.settings, on_installed).await?)
    }

    /// Brings the device, its peers and the routes in line with the Nodes. `now` is the Unix time.
    pub async fn sync(&self, nodes: &[&Node], now: i64) -> Synced {
        let Some(device @ Device { public_key: Some(own_key), .. }) = self.ensure_device_or_report().await
        else {
            return Synced { public_key: None, outcome: Ok(()) };
        };
        let plan = plan::plan(nodes, &self.settings, own_key);

        let peers = wireguard::apply(WIREGUARD_DEVICE, plan::peer_changes(&plan, &device, now)).await;
        let routes = apply_addresses_and_routes(plan).await;
        Synced { public_key: Some(own_key), outcome: peers.map_err(TunnelError::from).and(routes) }
    }

    async fn ensure_device_or_report(&self) -> Option<Device> {
        let guard_failure = self.guard_failure.borrow().clone();
        let outcome = match guard_failure {
            Some(failure) => Err(failure),
            None => self.ensure_device().await.map_err(|error| error.to_string()),
        };
        let problem = outcome
            .as_ref()
            .err()
            .map(|error| format!("pods cannot reach other nodes through WireGuard: {error}"));

        if self.problem.send_replace(problem.clone()) != problem {
            match problem {
                Some(problem) => tracing::error!("{problem}"),
                None => tracing::info!("the WireGuard device works again"),
            }
        }
        outcome.ok()
    }

    async fn ensure_device(&self) -> Result<Device, TunnelError> {
        let name = || WIREGUARD_DEVICE.to_owned();
        let existing = wireguard::read(WIREGUARD_DEVICE).await?;
        if existing.is_none() {
            links::apply([Change::AddWireGuard(name())]).await?;
        }

        let mut device = existing.unwrap_or_default();
        if device.port != PORT {
            wireguard::apply(WIREGUARD_DEVICE, vec![wireguard::Change::SetPort(PORT)]).await?;
        }
        if device.public_key.is_none() {
            wireguard::apply(WIREGUARD_DEVICE, vec![wireguard::Change::GenerateKey]).await?;
            device = wireguard::read(WIREGUARD_DEVICE).await?.unwrap_or_default();
        }

        let link = links::link_state(WIREGUARD_DEVICE).await?.unwrap_or_default();
        let pods_have_ipv6 = self.settings.cluster_cidrs.iter().any(|cidr| cidr.addr().is_ipv6());
        let mtu = pod_mtu(Mode::WireGuard, &self.settings.underlay, pods_have_ipv6);
        if link.up && link.mtu == mtu {
            return Ok(device);
        }
        // The port is bound when the link comes up.
        match links::apply([Change::SetMtu(name(), mtu), Change::SetUp(name())]).await {
            Ok(()) => Ok(device),
            Err(LinkError::Rejected { error, .. }) if error.kind() == std::io::ErrorKind::AddrInUse => {
                Err(TunnelError::PortInUse)
            }
            Err(error) => Err(error.into()),
        }
    }
}

async fn apply_addresses_and_routes(plan: plan::Plan) -> Result<(), TunnelError> {
    let link = links::link_state(WIREGUARD_DEVICE).await?.unwrap_or_default();
    links::apply(address_changes(WIREGUARD_DEVICE, &plan.addresses, &link.addresses)).await?;
    Ok(kernel::apply(&Plan { routes: plan.routes, ..Plan::default() }).await?)
}

/// Removes the device with its key, and the rules that would block another backend.
pub async fn remove(nft: &dyn Nft) -> Result<(), TunnelError> {
    links::apply([Change::DeleteLink(WIREGUARD_DEVICE.to_owned())]).await?;
    guard::remove(nft).await;
    Ok(())
}
