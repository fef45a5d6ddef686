//! The cluster's CIDRs, and the routes that kube-proxy and DNS install for them before they use the network.
//! Idempotent, so either may start first.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use api_machinery::range::Range;
use clap::Args;
use controllers::node_ipam::check_apart;
use host::network::NodeRanges;

/// Upstream has no `--service-cluster-ip-range` and `--cluster-dns` here: there, packets to unknown Services leave the
/// node, and DNS is a Deployment.
#[derive(Args, Clone, Debug)]
pub struct NodeNetwork {
    /// CIDR of pod IPs
    #[arg(long)]
    pub cluster_cidr: String,
    /// CIDR of Service cluster IPs
    #[arg(long)]
    pub service_cluster_ip_range: String,
    /// IP address of the cluster DNS, which each node serves locally
    #[arg(long)]
    pub cluster_dns: Ipv4Addr,
}

impl NodeNetwork {
    /// Installs the routes that keep untranslated pod and Service packets on this node.
    pub async fn hold(&self) -> Result<()> {
        let pods: Range = self.cluster_cidr.parse().context("--cluster-cidr")?;
        let services: Range = self.service_cluster_ip_range.parse().context("--service-cluster-ip-range")?;
        check_apart(&pods, &services).context("--cluster-cidr")?;
        let held = NodeRanges {
            pods: self.cluster_cidr.clone(),
            services: self.service_cluster_ip_range.clone(),
            local: vec![self.cluster_dns.into()],
        };
        host::network::hold(&held).await.context("cannot install the routes for the pod and Service CIDRs")
    }
}
