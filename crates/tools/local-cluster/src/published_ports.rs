//! `--port`: forwards ports of this machine to the LoadBalancer Service that has the port, or else to the nodes.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::Api;
use api_client::informer::{Informer, Selection};
use futures::FutureExt;
use k8s_openapi::api::core::v1::Service;
use small_code::StableSort;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::layout::{self, Layout};
use crate::{kubeconfig, proxy};

/// Long enough for a second ARP request, if the address was only just assigned.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves each listener with its port in the cluster. Returns only on failure.
pub async fn serve(layout: &Layout, listeners: Vec<(TcpListener, u16)>) -> Result<()> {
    if listeners.is_empty() {
        return std::future::pending().await;
    }
    kubeconfig::wait_until_exists(&layout.kubeconfig()).await?;
    let api = Api::all(api_client::connect::from_kubeconfig(&layout.kubeconfig())?);
    // Its cache keeps the ports working while the control plane is down.
    let services: Informer<Service> =
        Informer::start(&TaskTracker::new(), CancellationToken::new(), api, Selection::default());
    let mut servers = Vec::new();
    for (listener, port) in listeners {
        let services = &services;
        servers.push(proxy::serve(tokio::net::TcpListener::from_std(listener)?, move |client| {
            let targets = find_targets(layout, services.list(), port);
            async move { proxy::forward(client, targets?, CONNECT_TIMEOUT).await }.boxed()
        }));
    }
    futures::future::join_all(servers).await;
    Ok(())
}

fn find_targets(layout: &Layout, mut services: Vec<Arc<Service>>, port: u16) -> Result<Vec<SocketAddr>> {
    // A second Service with the port must not take the first one's traffic.
    services.stable_sort_by_key(|service| service.metadata.creation_timestamp.as_ref().map(|time| time.0));
    if let Some(address) = services.iter().find_map(|service| load_balancer_address(service, port)) {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let nodes = layout.nodes()?;
    nodes
        .iter()
        .map(|node| Ok((layout::node_address(layout::node_index(&nodes, node)?), port).into()))
        .collect()
}

fn load_balancer_address(service: &Service, port: u16) -> Option<IpAddr> {
    let mut ports = service.spec.as_ref()?.ports.iter().flatten();
    ports.find(|entry| entry.port == i32::from(port) && entry.protocol.as_deref() == Some("TCP"))?;
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    ingress.iter().find_map(|entry| entry.ip.as_ref()?.parse().ok())
}
