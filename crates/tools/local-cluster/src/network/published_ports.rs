//! `--port`: forwards ports of this machine to the LoadBalancer Service that has the port, or else to the nodes.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::Api;
use api_client::informer::{Informer, Selection};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Service;
use small_code::StableSort;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::reservation::{self, DetachedListener, Reserved};

use crate::layout::mappings::{Protocol, PublishedPort};
use crate::layout::{self, Layout};
use crate::network::{kubeconfig, proxy, switch, udp_relay};

/// Long enough for a second ARP request, if the address was only just assigned.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The socket of a published port on this machine.
pub enum Listener {
    Tcp(DetachedListener, PublishedPort),
    Udp(Reserved<UdpSocket>, PublishedPort),
}

impl Listener {
    pub fn bind(port: &PublishedPort) -> Result<Self> {
        if port.protocol == Protocol::Tcp {
            return Ok(Self::Tcp(proxy::listen(port.listen)?, *port));
        }
        let socket = reservation::bind_udp(port.listen)
            .map_err(|error| proxy::explain_bind_error(port.listen, error))?;
        Ok(Self::Udp(socket, *port))
    }
}

/// Serves each listener with its port in the cluster. Returns only on failure.
pub async fn serve(layout: &Layout, listeners: Vec<Listener>) -> Result<()> {
    if listeners.is_empty() {
        return std::future::pending().await;
    }

    kubeconfig::wait_until_exists(&layout.kubeconfig()).await?;
    let api = Api::all(api_client::connect::from_kubeconfig(&layout.kubeconfig())?);
    // Its cache keeps the ports working while the control plane is down.
    let services: Informer<Service> =
        Informer::start(&TaskTracker::new(), CancellationToken::new(), api, Selection::default());

    let mut servers: FuturesUnordered<_> =
        listeners.into_iter().map(|listener| serve_port(layout, &services, listener)).collect();
    servers.next().await.unwrap_or(Ok(()))
}

async fn serve_port(layout: &Layout, services: &Informer<Service>, listener: Listener) -> Result<()> {
    match listener {
        Listener::Tcp(listener, port) => {
            let forward = |client| {
                let targets = find_targets(layout, services.list(), port);
                async move { proxy::forward(client, targets?, CONNECT_TIMEOUT).await }.boxed()
            };
            match proxy::serve(listener.attach()?, proxy::MAX_CONNECTIONS, forward).await {}
        }
        Listener::Udp(socket, port) => {
            udp_relay::serve(socket.try_clone()?, || find_targets(layout, services.list(), port)).await
        }
    }
}

fn find_targets(
    layout: &Layout,
    mut services: Vec<Arc<Service>>,
    port: PublishedPort,
) -> Result<Vec<SocketAddr>> {
    // A second Service with the port must not take the first one's traffic.
    services.stable_sort_by_key(|service| service.metadata.creation_timestamp.as_ref().map(|time| time.0));
    if let Some(address) = services.iter().find_map(|service| load_balancer_address(service, port)) {
        return Ok(vec![SocketAddr::new(address, port.target)]);
    }

    let description = layout.description()?;
    let links = host::network::link_stats(Some(std::process::id()))?;
    let mut targets = Vec::new();
    for node in &description.nodes {
        let index = layout::node_index(&description.nodes, node)?;
        // A stopped node has no link, and would not even refuse a datagram.
        if links.iter().any(|link| link.link == switch::link_name(index)) {
            let position = if port.node == Some(index) { 0 } else { targets.len() };
            targets.insert(position, (description.subnet.node(index), port.target).into());
        }
    }
    Ok(targets)
}

fn load_balancer_address(service: &Service, port: PublishedPort) -> Option<IpAddr> {
    let mut ports = service.spec.as_ref()?.ports.iter().flatten();
    let has_port = ports.any(|entry| {
        entry.port == i32::from(port.target) && entry.protocol.as_deref() == Some(port.protocol.api_name())
    });
    if !has_port {
        return None;
    }

    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    ingress.iter().find_map(|entry| entry.ip.as_ref()?.parse().ok())
}
