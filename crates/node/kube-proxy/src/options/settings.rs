//! The merged flags and file of kube-proxy, and how they take effect.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use api_client::{Api, Context};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use transport::reservation::Listener;
use transport::retry::Backoff;

use super::config_file::NodePortAddress;
use crate::status::{self, STATUS_PORT};
use crate::tuning::ConntrackSettings;
use crate::{Config, ProxyMode, ipvs};

const NODE_BACKOFF: Backoff = Backoff::from_millis(250, 10_000);

/// Where an HTTP server listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listen {
    /// On its default port of 127.0.0.1, as soon as that is free.
    Loopback,
    On(SocketAddr),
    Disabled,
}

/// What the flags and the file set, beside the node's identity and the cluster's CIDRs.
#[derive(Clone, Debug)]
pub struct ProxySettings {
    /// The proxy mode.
    pub mode: ProxyMode,
    pub(super) healthz: Listen,
    pub(super) metrics: Listen,
    pub(super) hard_fail: bool,
    pub(super) masquerade_all: bool,
    pub(super) serves_localhost: bool,
    pub(super) node_port_addresses: Vec<NodePortAddress>,
    pub(super) ipvs: ipvs::Settings,
    pub(super) conntrack: ConntrackSettings,
    pub(super) oom_score_adj: Option<i32>,
}

impl ProxySettings {
    /// Serves `/healthz` on all addresses unless one is configured, for the health checks of a cloud's load balancers.
    pub fn expose_health_check(&mut self) {
        if self.healthz == Listen::Loopback {
            self.healthz = Listen::On(SocketAddr::from((Ipv4Addr::UNSPECIFIED, status::HEALTHZ_PORT)));
        }
    }

    /// Completes `config`, and starts the HTTP servers. If `node_ips` is empty and node ports are restricted to the primary
    /// addresses, it waits until the Node has some.
    pub async fn start(self, config: &mut Config, node_ips: &[IpAddr], context: &Context) -> Result<()> {
        if let Some(score) = self.oom_score_adj
            && let Err(error) = host::system::tunables::set_oom_score_adj(score)
        {
            tracing::warn!(%error, "failed to apply oomScoreAdj");
        }

        match self.healthz {
            Listen::Loopback => config.health.serve(None, context),
            Listen::On(address) => {
                config.health.serve(Some(bind("--healthz-bind-address", address).await?), context)
            }
            Listen::Disabled => {}
        }

        let metrics = match self.metrics {
            Listen::Loopback => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, STATUS_PORT))),
            Listen::On(address) => Some(address),
            Listen::Disabled => None,
        };
        match metrics {
            Some(address) if self.hard_fail => {
                let listener = bind("--metrics-bind-address", address).await?;
                status::serve_metrics(std::future::ready(listener), self.mode, context);
            }
            Some(address) => status::serve_metrics(crate::http::bind_reserved(address), self.mode, context),
            None => {}
        }

        let mut networks = Vec::new();
        for entry in &self.node_port_addresses {
            match entry {
                NodePortAddress::Cidr(network) => networks.push(*network),
                NodePortAddress::Primary if node_ips.is_empty() => {
                    let waiting = context
                        .shutdown
                        .run_until_cancelled(wait_for_primary_addresses(context, &config.node_name));
                    let addresses =
                        waiting.await.context("stopped while waiting for the Node's addresses")?;
                    networks.extend(addresses.into_iter().map(IpNet::from));
                }
                NodePortAddress::Primary => networks.extend(node_ips.iter().copied().map(IpNet::from)),
            }
        }

        config.ranges.node_port_addresses = IpNet::aggregate(&networks);
        config.ranges.serves_localhost = self.serves_localhost;
        config.ranges.masquerade_all = self.masquerade_all;
        config.mode = self.mode;
        config.ipvs = self.ipvs;
        config.conntrack = self.conntrack;
        Ok(())
    }
}

async fn bind(flag: &str, address: SocketAddr) -> Result<Listener> {
    transport::reservation::bind(address).await.with_context(|| format!("{flag}: cannot listen on {address}"))
}

/// The Node's first address of each family, internal ones before external ones.
fn primary_addresses(node: Node) -> Vec<IpAddr> {
    let listed = node.status.and_then(|status| status.addresses).unwrap_or_default();
    let internal = listed.iter().filter(|entry| entry.type_ == "InternalIP");
    let external = listed.iter().filter(|entry| entry.type_ == "ExternalIP");
    let ordered: Vec<IpAddr> =
        internal.chain(external).filter_map(|entry| entry.address.parse().ok()).collect();

    let ipv4 = ordered.iter().copied().find(IpAddr::is_ipv4);
    let ipv6 = ordered.iter().copied().find(IpAddr::is_ipv6);
    ipv4.into_iter().chain(ipv6).collect()
}

/// The result is never empty.
async fn wait_for_primary_addresses(context: &Context, name: &str) -> Vec<IpAddr> {
    let api = Api::<Node>::all(context.client.clone());
    let mut backoff = NODE_BACKOFF;
    loop {
        match api.get(name).await {
            Ok(node) => {
                let addresses = primary_addresses(node);
                if !addresses.is_empty() {
                    return addresses;
                }
                tracing::warn!(node = name, "nodePortAddresses: the Node has no address yet; retrying");
            }
            Err(error) => {
                tracing::warn!(%error, node = name, "nodePortAddresses: failed to get the Node; retrying")
            }
        }
        backoff.wait().await;
    }
}
