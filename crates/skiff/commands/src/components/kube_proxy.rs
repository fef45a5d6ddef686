//! Starts kube-proxy.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::Api;
use api_client::options::BaseContext;
use host::network::nft::NftProgram;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube_proxy::options::KubeProxyFlags;
use kube_proxy::plan::Ranges;
use kubelet::options::node_name;
use tokio_util::sync::CancellationToken;

use super::node_network::NodeNetwork;
use crate::process::tasks::drain;

/// Runs until shutdown. The rules remain.
pub async fn run(mut flags: KubeProxyFlags, shutdown: CancellationToken) -> Result<()> {
    let settings = flags.merge()?;
    if flags.cleanup {
        return kube_proxy::cleanup::remove_all_modes().await.context("--cleanup");
    }

    let kubeconfig = flags.kubeconfig.as_ref();
    let kubeconfig =
        kubeconfig.context("--config: clientConnection.kubeconfig: required without --kubeconfig")?;
    let context =
        BaseContext::new(&shutdown).connect_as(instrumentation::Component::KubeProxy, kubeconfig)?;

    let name = node_name(flags.hostname_override.as_deref())?;
    let ranges = prepare_ranges(&flags, &context.client).await?;
    let mut config = kube_proxy::Config::new(name, ranges, flags.cluster_dns.clone());
    settings.start(&mut config, &[], &context).await?;

    let nft = Arc::new(NftProgram::new(context.tasks.clone()));
    let outcome = kube_proxy::run(context.clone(), config, nft).await.context("kube-proxy");
    shutdown.cancel();
    drain(&context).await;
    outcome
}

/// The cluster's CIDRs. With `--service-cluster-ip-range`, also installs their routes.
async fn prepare_ranges(flags: &KubeProxyFlags, client: &kube::Client) -> Result<Ranges> {
    let pods =
        flags.cluster_cidr.clone().context("--cluster-cidr: required without clusterCIDR in --config")?;
    let services = match &flags.service_cluster_ip_range {
        Some(services) => {
            let network = NodeNetwork {
                cluster_cidr: pods.clone(),
                service_cluster_ip_range: services.clone(),
                cluster_dns: flags.cluster_dns.clone(),
            };
            network.install_routes().await?;
            services.clone()
        }
        None => service_range(client).await?,
    };
    Ok(Ranges::new(pods, services))
}

/// The ranges of the default ServiceCIDR, separated by a comma.
async fn service_range(client: &kube::Client) -> Result<String> {
    let api: Api<ServiceCIDR> = Api::all(client.clone());
    let list = api.list(&ListParams::default()).await.context("cannot list ServiceCIDRs")?;

    let default = list.items.into_iter().find(|range| range.metadata.name.as_deref() == Some("kubernetes"));
    let cidrs =
        default.and_then(|range| range.spec?.cidrs).context("ServiceCIDR kubernetes does not exist")?;
    Ok(cidrs.join(","))
}
