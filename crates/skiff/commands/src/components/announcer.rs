//! `skiff announcer`: announces the addresses of bare-metal load balancers by ARP, like MetalLB's speaker. Upstream has
//! no such component.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_client::options::BaseContext;
use clap::Args;
use kubelet::options::node_name;
use tokio_util::sync::CancellationToken;

use crate::agent::load_balancers;
use crate::process::tasks::drain;

/// Flags of `skiff announcer`. The cloud controller manager assigns the addresses, with `--cloud-provider bare-metal`.
#[derive(Args, Clone, Debug)]
pub struct AnnouncerFlags {
    /// Kubeconfig for the API server; the user skiff:announcer has the required permissions
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// IP address of the node on the interface to announce on; defaults to the source address of the default route
    #[arg(long)]
    pub node_ip: Option<IpAddr>,
}

/// Runs until shutdown, then releases all addresses.
pub async fn run(flags: AnnouncerFlags, shutdown: CancellationToken) -> Result<()> {
    let context = BaseContext::new(&shutdown).connect(&flags.kubeconfig)?;
    let address = flags.node_ip.unwrap_or_else(host::network::primary_address);
    let underlay = host::network::links::underlay(address).await.context("--node-ip")?;
    let node_name = node_name(flags.hostname_override.as_deref())?;

    let outcome = load_balancers::announce(context.clone(), node_name, underlay.link).await;
    shutdown.cancel();
    drain(&context).await;
    outcome
}
