//! The network of an agent: routes for the cluster's CIDRs, the overlay to other nodes, and the host's firewall.

use std::net::IpAddr;

use api_client::Context;
use host::ip_family::IpFamily;
use host::links::{self, LinkError};
use host::network::{NetworkError, NodeRanges, parse_cidrs, prepare_node};
use host::nft::NftError;

use crate::plan::{Mode, pod_mtu};
use crate::{Config, firewall};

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
    /// The firewall cannot be monitored.
    #[error(transparent)]
    Firewall(#[from] NftError),
}

/// A node whose routes are installed.
#[derive(Debug)]
pub struct NodeNetwork {
    /// The link that has the node's primary address.
    pub link: String,
    /// `None` if another CNI plugin provides the pod network.
    overlay: Option<Config>,
    firewall: firewall::Config,
}

impl NodeNetwork {
    /// Installs the routes that keep untranslated pod and Service packets on the node. Call it before any component
    /// starts. `addresses` are the node's, the primary first; `bridge` is the one that pods are attached to.
    pub async fn prepare(
        node_name: String,
        mode: Option<Mode>,
        addresses: &[IpAddr],
        mut ranges: NodeRanges,
        bridge: &'static str,
    ) -> Result<Self, NodeNetworkError> {
        let pods = parse_cidrs(&ranges.pods)?;
        let services = parse_cidrs(&ranges.services)?;
        let families: Vec<_> = pods.iter().map(|cidr| IpFamily::of(cidr.addr())).collect();
        let link = links::underlay(addresses[0]).await.map_err(NodeNetworkError::Address)?.link;
        let secondary = addresses.get(1).copied();
        let overlay = match mode {
            Some(mode) => Some(Config::detect(node_name, mode, addresses[0], secondary, &families).await?),
            None => {
                crate::remove(&pods).await.map_err(NetworkError::from)?;
                ranges.pods.clear();
                None
            }
        };
        prepare_node(&ranges).await?;
        Ok(Self {
            link,
            overlay,
            firewall: firewall::Config { bridge, families, services, dns: ranges.local },
        })
    }

    /// The MTU of pod interfaces; `None` if another CNI plugin decides.
    pub fn pod_mtu(&self) -> Option<u32> {
        self.overlay.as_ref().map(|overlay| pod_mtu(overlay.mode, &overlay.underlay))
    }

    /// Runs until shutdown. `context` may read all Nodes; `node_client` may annotate this one.
    pub async fn run(self, context: Context, node_client: kube::Client) -> Result<(), NodeNetworkError> {
        let firewall = firewall::run(context.clone(), self.firewall);
        let overlay = async {
            match self.overlay {
                Some(config) => {
                    crate::run(context, node_client, config).await.map_err(NodeNetworkError::from)
                }
                None => Ok(()),
            }
        };
        tokio::try_join!(overlay, async { firewall.await.map_err(NodeNetworkError::from) }).map(drop)
    }
}
