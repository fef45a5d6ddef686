//! The network of an agent: routes for the cluster's CIDRs, the overlay to other nodes, and the host's firewall.

use std::net::IpAddr;
use std::time::Duration;

use api_client::Context;
use host::ip_family::IpFamily;
use host::links::{self, LinkError, Monitor};
use host::network::{NetworkError, NodeRanges, is_node_prepared, parse_cidrs, prepare_node, restore_sysctls};
use host::nft::{NftError, NftProgram};
use host::tunables::keep_sysctls;
use tokio::sync::watch;

use crate::plan::{Backend, Mode, pod_mtu};
use crate::wireguard::{self, Tunnel, TunnelError};
use crate::{Config, firewall};

/// The routes are checked at most this often, however many pods come and go.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Why the node's network cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum NodeNetworkError {
    /// A route or sysctl was rejected.
    #[error("cannot install the routes for the pod and Service CIDRs: {0}")]
    Routes(#[from] NetworkError),
    /// No link has the node's address.
    #[error("--node-ip: {0}")]
    Address(LinkError),
    /// The overlay failed.
    #[error(transparent)]
    Overlay(#[from] crate::Error),
    /// WireGuard cannot be set up or removed.
    #[error(transparent)]
    Tunnel(#[from] TunnelError),
    /// The firewall cannot be monitored.
    #[error(transparent)]
    Firewall(#[from] NftError),
}

/// A node whose routes are installed.
#[derive(Clone, Debug)]
pub struct NodeNetwork {
    /// The link that has the node's primary address.
    pub link: String,
    /// `None` if another CNI plugin provides the pod network.
    overlay: Option<Config>,
    firewall: firewall::Config,
    ranges: NodeRanges,
}

impl NodeNetwork {
    /// Installs the routes that keep untranslated pod and Service packets on the node. Call it before any component
    /// starts. `addresses` are the node's, the primary first; `bridge` is the one that pods are attached to.
    pub async fn prepare(
        node_name: String,
        backend: Backend,
        addresses: &[IpAddr],
        mut ranges: NodeRanges,
        bridge: &'static str,
    ) -> Result<Self, NodeNetworkError> {
        let pods = parse_cidrs(&ranges.pods)?;
        let services = parse_cidrs(&ranges.services)?;
        let families: Vec<_> = pods.iter().map(|cidr| IpFamily::of(cidr.addr())).collect();
        let link = links::underlay(addresses[0]).await.map_err(NodeNetworkError::Address)?.link;

        let secondary = addresses.get(1).copied();
        let mut overlay = match backend.mode {
            Some(mode) => Some(Config::detect(node_name, mode, addresses[0], secondary, &families).await?),
            None => {
                crate::remove(&pods).await.map_err(NetworkError::from)?;
                ranges.pods.clear();
                None
            }
        };
        prepare_node(&ranges).await?;

        let nft = NftProgram::new(Default::default());
        match &mut overlay {
            Some(config) if config.mode == Mode::WireGuard => {
                let settings = wireguard::Settings {
                    node_name: config.node_name.clone(),
                    underlay: config.underlay.clone(),
                    bridge,
                    cluster_cidrs: pods,
                    use_external_ip: backend.use_external_ip,
                };
                config.tunnel = Some(Tunnel::prepare(settings, &nft).await?);
            }
            _ => wireguard::remove(&nft).await?,
        }

        Ok(Self {
            link,
            overlay,
            firewall: firewall::Config { bridge, families, services, dns: ranges.local.clone() },
            ranges,
        })
    }

    /// The MTU of pod interfaces; `None` if another CNI plugin decides.
    pub fn pod_mtu(&self) -> Option<u32> {
        let overlay = self.overlay.as_ref()?;
        Some(pod_mtu(overlay.mode, &overlay.underlay, overlay.families.contains(&IpFamily::V6)))
    }

    /// Why pods cannot reach other nodes at present, if the backend can tell.
    pub fn problem(&self) -> Option<watch::Receiver<Option<String>>> {
        self.tunnel().map(Tunnel::problem)
    }

    fn tunnel(&self) -> Option<&Tunnel> {
        self.overlay.as_ref()?.tunnel.as_ref()
    }

    /// Runs until shutdown. `context` may read all Nodes; `node_client` may annotate this one.
    pub async fn run(self, context: Context, node_client: kube::Client) -> Result<(), NodeNetworkError> {
        let guard = keep_guard(self.tunnel().cloned(), context.clone());
        let firewall = firewall::run(context.clone(), self.firewall);
        let shutdown = context.shutdown.clone();
        let routes = async {
            tokio::select! {
                () = shutdown.cancelled() => Ok(()),
                outcome = keep_routes(&self.ranges) => outcome,
                never = keep_sysctls(|| restore_sysctls(&self.ranges)) => match never {},
            }
        };
        let overlay = async {
            match self.overlay {
                Some(config) => {
                    crate::run(context, node_client, config).await.map_err(NodeNetworkError::from)
                }
                None => Ok(()),
            }
        };

        tokio::try_join!(guard, routes, overlay, async { firewall.await.map_err(NodeNetworkError::from) })
            .map(drop)
    }
}

async fn keep_guard(tunnel: Option<Tunnel>, context: Context) -> Result<(), NodeNetworkError> {
    let Some(tunnel) = tunnel else { return Ok(()) };
    let nft = NftProgram::new(context.tasks.clone());
    context.shutdown.run_until_cancelled(tunnel.keep_guard(&nft)).await.transpose()?;
    Ok(())
}

/// Puts back the routes of [`prepare_node`] whenever another program removes them, as systemd-networkd does when it restarts.
async fn keep_routes(ranges: &NodeRanges) -> Result<(), NodeNetworkError> {
    let mut monitor = Monitor::without_neighbours().map_err(NetworkError::from)?;
    loop {
        tokio::time::sleep(ROUTE_CHECK_INTERVAL).await;
        match restore_routes(ranges).await {
            Ok(()) => monitor.changed().await.map_err(NetworkError::from)?,
            Err(error) => {
                tracing::warn!(%error, "failed to restore the routes for the pod and Service CIDRs; retrying")
            }
        }
    }
}

async fn restore_routes(ranges: &NodeRanges) -> Result<(), NetworkError> {
    if !is_node_prepared(ranges).await? {
        tracing::info!("a route or address for the pod or Service CIDR was removed; restoring it");
        prepare_node(ranges).await?;
    }
    Ok(())
}
