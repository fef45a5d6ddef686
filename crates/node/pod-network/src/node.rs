//! The network of an agent: routes for the cluster's CIDRs, the overlay to other nodes, who may reach them, and the host's
//! firewall.

use std::net::IpAddr;
use std::time::Duration;

use api_client::{Api, Context};
use host::network::ip_family::IpFamily;
use host::network::links::{self, LinkError, Monitor};
use host::network::nft::{NftError, NftProgram};
use host::network::{
    FilteredBridges, NetworkError, NodeRanges, is_node_prepared, parse_cidrs, prepare_node_with,
    restore_sysctls,
};
use host::system::tunables::keep_sysctls;
use tokio::sync::watch;

use crate::access::{self, Access, Clients, UpgradeTrial};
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
    /// The bridges on which Services and NetworkPolicy must apply.
    pub filtered_bridges: FilteredBridges,
    /// `None` if another CNI plugin provides the pod network.
    overlay: Option<Config>,
    access: Access,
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
        clients: Clients,
        trial: Option<UpgradeTrial>,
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

        let nft = NftProgram::new(Default::default());
        let settings = access::Settings {
            mode: backend.mode,
            bridge,
            addresses: addresses.to_vec(),
            direct_links: overlay.as_ref().map(direct_links).unwrap_or_default(),
            pods: pods.clone(),
            services: services.clone(),
            clients,
        };
        let access = Access::install(settings, &nft, trial).await.map_err(NetworkError::from)?;

        let filtered_bridges = if overlay.is_some() { FilteredBridges::Own } else { FilteredBridges::All };
        prepare_node_with(&ranges, filtered_bridges).await?;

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
            filtered_bridges,
            overlay,
            access,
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
        let Self { overlay, access, ranges, .. } = &self;
        let nft = NftProgram::new(context.tasks.clone());
        let service_cidrs = firewall::follow_service_cidrs(&context);
        let nodes = overlay.as_ref().map(|_| crate::follow_nodes(&context));

        let guard = keep_guard(self.tunnel().cloned(), context.clone());
        let firewall = async {
            Ok(firewall::run(context.clone(), self.firewall.clone(), Some(service_cidrs.clone())).await?)
        };
        let upkeep = async {
            tokio::select! {
                () = context.shutdown.cancelled() => Ok(()),
                outcome = access.keep(&nft, nodes.as_ref(), &service_cidrs) => Ok(outcome?),
                outcome = self.keep_routes(&nft) => outcome,
                never = keep_sysctls(|| restore_forwarding(ranges, access, &nft)) => match never {},
            }
        };
        let overlay = async {
            let (Some(config), Some(nodes)) = (overlay, &nodes) else { return Ok(()) };
            let own = Api::all(node_client.clone());
            tokio::select! {
                outcome = crate::run_with(context.clone(), nodes.clone(), node_client, config.clone()) => Ok(outcome?),
                Err(error) = access.publish(nodes, &own, &config.node_name) => Err(crate::Error::from(error).into()),
            }
        };

        tokio::try_join!(guard, upkeep, overlay, firewall).map(drop)
    }

    /// Puts back the routes of [`prepare_node_with`] whenever another program removes them, as systemd-networkd does when it
    /// restarts.
    async fn keep_routes(&self, nft: &NftProgram) -> Result<(), NodeNetworkError> {
        let mut monitor = Monitor::without_neighbours().map_err(NetworkError::from)?;
        loop {
            tokio::time::sleep(ROUTE_CHECK_INTERVAL).await;
            match self.restore_routes(nft).await {
                Ok(()) => monitor.changed().await.map_err(NetworkError::from)?,
                Err(error) => {
                    tracing::warn!(%error, "failed to restore the routes for the pod and Service CIDRs; retrying")
                }
            }
        }
    }

    async fn restore_routes(&self, nft: &NftProgram) -> Result<(), NetworkError> {
        if !is_node_prepared(&self.ranges).await? {
            tracing::info!("a route or address for the pod or Service CIDR was removed; restoring it");
            self.access.before_restoring(nft).await?;
            prepare_node_with(&self.ranges, self.filtered_bridges).await?;
        }
        Ok(())
    }
}

async fn keep_guard(tunnel: Option<Tunnel>, context: Context) -> Result<(), NodeNetworkError> {
    let Some(tunnel) = tunnel else { return Ok(()) };
    let nft = NftProgram::new(context.tasks.clone());
    context.shutdown.run_until_cancelled(tunnel.keep_guard(&nft)).await.transpose()?;
    Ok(())
}

async fn restore_forwarding(
    ranges: &NodeRanges,
    access: &Access,
    nft: &NftProgram,
) -> Result<(), NetworkError> {
    if access.is_forwarding_off() {
        access.before_restoring(nft).await?;
    }
    restore_sysctls(ranges).await
}

/// The links on which pod traffic reaches other nodes without encapsulation.
fn direct_links(overlay: &Config) -> Vec<String> {
    if !overlay.mode.uses_direct_routes() {
        return Vec::new();
    }

    let mut links = vec![overlay.underlay.link.clone()];
    links.extend(overlay.secondary.iter().map(|secondary| secondary.link.clone()));
    links.dedup();
    links
}
