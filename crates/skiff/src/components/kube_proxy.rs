//! Starts kube-proxy.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use component::Api;
use component::options::BaseContext;
use host::nft::NftProgram;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube_proxy::options::KubeProxyFlags;
use kube_proxy::plan::{Network, Ranges};
use kubelet::options::node_name;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::node_network::NodeNetwork;
use crate::tasks::drain;

/// Runs until shutdown. The rules remain.
pub async fn run(flags: KubeProxyFlags, shutdown: CancellationToken) -> Result<()> {
    let flags = flags.merged()?;
    let kubeconfig = flags.kubeconfig.as_ref();
    let kubeconfig =
        kubeconfig.context("--config: clientConnection.kubeconfig: required without --kubeconfig")?;
    let context = BaseContext::new(&shutdown).connect(kubeconfig)?;
    let address = flags.healthz_bind_address;
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("--healthz-bind-address: cannot listen on {address}"))?;
    let config = kube_proxy::Config {
        node_name: node_name(flags.hostname_override.as_deref())?,
        mode: flags.proxy_mode,
        ipvs: flags.ipvs.clone().settings(),
        ranges: ranges(&flags, &context.client).await?,
        local_addresses: flags.cluster_dns.into_iter().map(Into::into).collect(),
        health: Default::default(),
    };
    config.health.serve(Some(listener), &context);
    kube_proxy::status::serve_proxy_mode(config.mode, &context);
    let nft = Arc::new(NftProgram::new(context.tasks.clone()));
    let outcome = kube_proxy::run(context.clone(), config, nft).await.context("kube-proxy");
    shutdown.cancel();
    drain(&context).await;
    outcome
}

/// The cluster's CIDRs. With `--service-cluster-ip-range`, also installs their routes.
async fn ranges(flags: &KubeProxyFlags, client: &kube::Client) -> Result<Ranges> {
    let pods =
        flags.cluster_cidr.clone().context("--cluster-cidr: required without clusterCIDR in --config")?;
    let services = match (&flags.service_cluster_ip_range, flags.cluster_dns) {
        (Some(services), Some(dns)) => {
            let network = NodeNetwork {
                cluster_cidr: pods.clone(),
                service_cluster_ip_range: services.clone(),
                cluster_dns: dns,
            };
            network.hold().await?;
            services.clone()
        }
        _ => service_range(client).await?,
    };
    Ok(Ranges::new(pods, services))
}

/// The IPv4 range of the default ServiceCIDR.
async fn service_range(client: &kube::Client) -> Result<String> {
    let all: Api<ServiceCIDR> = Api::all(client.clone());
    let all = all.list(&ListParams::default()).await.context("cannot list ServiceCIDRs")?;
    let first = all.items.into_iter().find(|range| range.metadata.name.as_deref() == Some("kubernetes"));
    let ranges = first.and_then(|range| range.spec?.cidrs).unwrap_or_default();
    ranges
        .into_iter()
        .find(|range| Network::parse(range).is_some())
        .context("ServiceCIDR kubernetes has no IPv4 range")
}
