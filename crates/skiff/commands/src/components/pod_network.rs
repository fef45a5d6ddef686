//! `skiff pod-network`: connects this node's pods to those of other nodes and enforces NetworkPolicy, like a CNI
//! plugin's daemon.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_client::options::BaseContext;
use clap::Args;
use host::network::FilteredBridges;
use kubelet::options::node_name;
use pod_network::firewall;
use pod_network::options::PodNetwork;
use small_code::SpawnBoxedInSet;
use tokio_util::sync::CancellationToken;

use crate::flags::policy_enforcement::NetworkPolicyFlags;
use crate::process::tasks::{drain, supervise};

/// Flags of `skiff pod-network`. The kubelet's `--network-plugin-mtu` must fit the backend.
#[derive(Args, Clone, Debug)]
pub struct PodNetworkFlags {
    /// Kubeconfig for reading all Nodes; kube-proxy's is sufficient
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Kubeconfig for annotating this Node, usually the kubelet's
    #[arg(long)]
    pub node_kubeconfig: PathBuf,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// IP address of the node; defaults to the source address of the default route
    #[arg(long)]
    pub node_ip: Option<IpAddr>,
    /// Pod network backend
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pub pod_network: PodNetwork,
    #[command(flatten)]
    pub network_policy: NetworkPolicyFlags,
}

/// Runs until shutdown. The routes remain.
pub async fn run(flags: PodNetworkFlags, shutdown: CancellationToken) -> Result<()> {
    let context = BaseContext::new(&shutdown).connect(&flags.kubeconfig)?;
    let node_client =
        api_client::connect::from_kubeconfig(&flags.node_kubeconfig).context("--node-kubeconfig")?;

    let address = flags.node_ip.unwrap_or_else(host::network::primary_address);
    let config = pod_network::Config {
        node_name: node_name(flags.hostname_override.as_deref())?,
        mode: flags.pod_network.mode(),
        underlay: host::network::links::underlay(address).await.context("--node-ip")?,
        secondary: None,
        families: Vec::new(),
        tunnel: None,
    };
    let mtu = pod_network::pod_mtu(config.mode, &config.underlay, address.is_ipv6());
    tracing::info!(mtu, "the kubelet's --network-plugin-mtu must not exceed this MTU");

    let mut components = tokio::task::JoinSet::new();
    let name = config.node_name.clone();
    flags.network_policy.start(&mut components, context.clone(), name, None, FilteredBridges::All).await?;
    let families = [host::network::ip_family::IpFamily::of(address)].into();
    let firewall =
        firewall::Config { bridge: host_setup::cni_config::BRIDGE, families, services: vec![], dns: vec![] };
    let firewall = firewall::run(context.clone(), firewall, None);
    components.spawn_boxed(async move { firewall.await.context("firewall") });
    let network = pod_network::run(context.clone(), node_client, config);
    components.spawn_boxed(async move { network.await.context("pod network") });

    let outcome = supervise(components, &shutdown).await;
    drain(&context).await;
    outcome
}
