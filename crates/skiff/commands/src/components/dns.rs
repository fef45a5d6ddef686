//! `skiff dns`: the cluster DNS server of one node. It replaces the CoreDNS Deployment.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_client::options::BaseContext;
use clap::Args;
use tokio_util::sync::CancellationToken;

use super::node_network::NodeNetwork;
use crate::process::tasks::drain;

/// Flags of `skiff dns`.
#[derive(Args, Clone, Debug)]
pub struct DnsFlags {
    /// Kubeconfig for the API server
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Cluster DNS domain
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    #[command(flatten)]
    pub network: NodeNetwork,
    #[command(flatten)]
    pub resolver: dns::options::ResolverFlags,
}

pub async fn run(flags: DnsFlags, shutdown: CancellationToken) -> Result<()> {
    let context = BaseContext::new(&shutdown).connect(&flags.kubeconfig)?;
    flags.network.install_routes().await?;
    let config = dns::NodeConfig {
        responder: dns::ResponderConfig {
            addresses: flags.network.cluster_dns.clone(),
            domain: flags.cluster_domain,
            resolv_conf: flags.resolver.resolv_conf.unwrap_or_default(),
        },
        requires_service: false,
        served_addresses: Default::default(),
        daemon: None,
    };

    let outcome = dns::run(context.clone(), config).await.context("DNS");
    shutdown.cancel();
    drain(&context).await;
    outcome
}
