//! The cluster's CIDRs, and the routes that kube-proxy and DNS install for them before they use the network.
//! Idempotent, so either may start first.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use api_machinery::range::{Range, check_no_overlap};
use clap::Args;
use host::network::NodeRanges;

/// Upstream has no `--service-cluster-ip-range` and `--cluster-dns` here: there, packets to unknown Services leave the
/// node, and DNS is a Deployment.
#[derive(Args, Clone, Debug)]
pub struct NodeNetwork {
    /// CIDRs of pod IPs, one per IP family
    #[arg(long)]
    pub cluster_cidr: String,
    /// CIDRs of Service cluster IPs, one per IP family
    #[arg(long)]
    pub service_cluster_ip_range: String,
    /// IP addresses of the cluster DNS, which each node serves locally
    #[arg(long, required = true, value_delimiter = ',')]
    pub cluster_dns: Vec<IpAddr>,
}

impl NodeNetwork {
    /// Installs the routes that keep untranslated pod and Service packets on this node.
    pub async fn install_routes(&self) -> Result<()> {
        for pods in self.cluster_cidr.split(',') {
            let pods: Range = pods.parse().context("--cluster-cidr")?;
            for services in self.service_cluster_ip_range.split(',') {
                let services: Range = services.parse().context("--service-cluster-ip-range")?;
                check_no_overlap(&pods, &services).context("--cluster-cidr")?;
            }
        }

        let ranges = NodeRanges {
            pods: self.cluster_cidr.clone(),
            services: self.service_cluster_ip_range.clone(),
            local: self.cluster_dns.clone(),
        };
        host::network::prepare_node(&ranges)
            .await
            .context("cannot install the routes for the pod and Service CIDRs")
    }
}
