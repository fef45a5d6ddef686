//! Finds out whether a webhook's own pods run, by connecting to them.
//!
//! API objects cannot tell: after a power cut or a restore they still say that the pods are ready. The review is then sent on
//! the new connection, since a kept one may lead to a node that is gone.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use api_machinery::tunnel::is_dialable;
use api_machinery::value_ext::ValueExt;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::client::Connection;
use super::service::{Backing, Replica, Trust, find_replicas, port_name};
use super::{Destination, Egress as _, Routes, node_has_address, pod_ranges};
use crate::storage::crd::is_condition_true;
use crate::types::Lookup;
use crate::types::endpoint::{Endpoint, Target};

/// Enough for one lost SYN. Nodes and leaders give their writes 10 s, in which several webhooks may have to be passed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// All replicas are tried within this time.
const FALLBACK_PERIOD: Duration = Duration::from_millis(500);
const KUBELET_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its last connection a silent pod counts as busy. Without a limit, a broken route could never be repaired.
const BUSY_PERIOD: Duration = Duration::from_mins(2);

/// The state of a webhook's pods.
pub enum Pods {
    /// One has accepted this connection.
    Running(Connection),
    /// Something has accepted it at the address of a pod that is gone or not ready. That may be another pod by now.
    Doubtful(Connection),
    /// None runs, as far as this server can reach.
    Down(NotRunning),
    /// The webhook has no pods in this cluster, or nothing shows that they are down.
    NotKnownDown,
}

/// What shows that a webhook's pods do not run.
#[derive(Debug, thiserror::Error)]
pub enum NotRunning {
    #[error("its Service does not exist")]
    NoService,
    #[error("its Service has no ready endpoints")]
    NoEndpoints,
    #[error("none of its pods accepts a connection")]
    Unreachable,
    #[error("the cluster's DNS does not resolve its name")]
    Unresolved,
    #[error("its APIService is not available")]
    Unavailable,
    #[error("the address of a pod that is not ready does not serve it")]
    NotReady,
}

enum Located {
    Replicas(Vec<Replica>),
    Down(NotRunning),
    Elsewhere,
}

/// Connects to one of the pods behind `endpoint`. Takes a few seconds at most, and gives the pods no longer than `deadline`.
pub async fn connect(routes: &Routes, endpoint: &Endpoint, deadline: Instant) -> Result<Pods, ApiError> {
    let lookup = &*routes.lookup;
    let api_service = find_api_service(lookup, endpoint).await?;
    let located = match (&api_service, &endpoint.target) {
        (Some(api_service), _) => locate_aggregated(lookup, api_service, deadline).await?,
        (None, Target::Url { host, port }) => locate_host(lookup, host, *port, deadline).await?,
        (None, Target::Service { namespace, name, port }) => {
            locate_service(lookup, namespace, name, *port, deadline).await?
        }
    };
    let mut replicas = match located {
        Located::Replicas(replicas) => replicas,
        Located::Down(reason) => return Ok(Pods::Down(reason)),
        Located::Elsewhere => return Ok(Pods::NotKnownDown),
    };

    let has_ready_pod = replicas.iter().any(|replica| replica.backing != Backing::UnreadyPod);
    if has_ready_pod {
        replicas.retain(|replica| replica.backing != Backing::UnreadyPod);
    }
    Ok(match dial_replicas(routes, endpoint, replicas, deadline).await? {
        // The aggregator has connections of its own.
        Pods::Running(_) if api_service.is_some() => Pods::NotKnownDown,
        Pods::Running(connection) if !has_ready_pod => Pods::Doubtful(connection),
        Pods::NotKnownDown if !has_ready_pod => Pods::Down(NotRunning::NotReady),
        pods => pods,
    })
}

/// The APIService of a webhook that is an aggregated API, and so names the `kubernetes` Service.
async fn find_api_service(lookup: &dyn Lookup, endpoint: &Endpoint) -> Result<Option<Arc<Value>>, ApiError> {
    let Some(path) = endpoint.url.strip_prefix("https://kubernetes.default.svc:443/apis/") else {
        return Ok(None);
    };
    let mut segments = path.split('/');
    let (Some(group), Some(version)) = (segments.next(), segments.next()) else { return Ok(None) };

    let found =
        lookup.get("apiregistration.k8s.io", "apiservices", "", &format!("{version}.{group}")).await?;
    Ok(found.filter(|api_service| api_service["spec"]["service"].is_object()))
}

async fn locate_aggregated(
    lookup: &dyn Lookup,
    api_service: &Value,
    deadline: Instant,
) -> Result<Located, ApiError> {
    let service = &api_service["spec"]["service"];
    let port = service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443);
    let located =
        locate_service(lookup, service.str_field("namespace"), service.str_field("name"), port, deadline);

    Ok(match located.await? {
        // The aggregator passes nothing on until the condition is written, which the webhook may have to admit.
        Located::Replicas(_) if !is_condition_true(api_service, "Available") => {
            Located::Down(NotRunning::Unavailable)
        }
        located => located,
    })
}

async fn locate_service(
    lookup: &dyn Lookup,
    namespace: &str,
    name: &str,
    port: u16,
    deadline: Instant,
) -> Result<Located, ApiError> {
    let Some(service) = lookup.get("", "services", namespace, name).await? else {
        return Ok(Located::Down(NotRunning::NoService));
    };
    if service.str_at("/spec/type") == "ExternalName" {
        return locate_host(lookup, service.str_at("/spec/externalName"), port, deadline).await;
    }
    // No pod would make up for a wrong port.
    let Some(port_name) = port_name(&service, port) else { return Ok(Located::Elsewhere) };

    let replicas = find_replicas(lookup, namespace, name, port_name, Trust::All).await?;
    if replicas.is_empty() {
        return Ok(Located::Down(NotRunning::NoEndpoints));
    }
    for replica in &replicas {
        if replica.backing == Backing::Address
            && !leads_to_pods(lookup, replica.destination.address()).await?
        {
            return Ok(Located::Elsewhere);
        }
    }
    Ok(Located::Replicas(replicas))
}

async fn locate_host(
    lookup: &dyn Lookup,
    host: &str,
    port: u16,
    deadline: Instant,
) -> Result<Located, ApiError> {
    let resolving = http_client::dial::resolve(host, port);
    let Ok(Ok(addresses)) = timeout_at(deadline.min(Instant::now() + CONNECT_TIMEOUT), resolving).await
    else {
        // Of any other name, the call itself reports the error.
        let is_service_name = host.split('.').nth(2) == Some("svc");
        return Ok(if is_service_name { Located::Down(NotRunning::Unresolved) } else { Located::Elsewhere });
    };

    let mut replicas = Vec::new();
    for address in addresses {
        if !leads_to_pods(lookup, address).await? {
            return Ok(Located::Elsewhere);
        }
        replicas.push(Replica { destination: Destination::Address(address), backing: Backing::Address });
    }
    Ok(Located::Replicas(replicas))
}

/// Whether an address is that of a pod, of a Service that selects pods, or a node's port of either.
async fn leads_to_pods(lookup: &dyn Lookup, address: SocketAddr) -> Result<bool, ApiError> {
    let mut is_of_node = address.ip().is_loopback();
    for node in lookup.scan("", "nodes", None, "").await?.flatten() {
        if pod_ranges(&node).any(|range| range.contains(address.ip())) {
            return Ok(true);
        }
        is_of_node |= node_has_address(&node, address.ip());
    }

    let port = address.port().to_string();
    for service in lookup.scan("", "services", None, &port).await?.flatten() {
        let ports = service.array_at("/spec/ports");
        let is_node_port = is_of_node && has_port(ports, "nodePort", address.port());
        let is_own_port = has_address(&service, address.ip()) && has_port(ports, "port", address.port());
        if (is_node_port || is_own_port) && service["spec"]["selector"].is_object() {
            return Ok(true);
        }
    }
    if !is_of_node {
        return Ok(false);
    }

    // The ports of a pod on the host's network are host ports by default.
    let has_host_port =
        |container: &Value| has_port(container.array_field("ports"), "hostPort", address.port());
    let mut pods = lookup.scan("", "pods", None, "hostPort").await?.flatten();
    Ok(pods.any(|pod| pod.array_at("/spec/containers").iter().any(has_host_port)))
}

fn has_port(ports: &[Value], field: &str, number: u16) -> bool {
    ports.iter().any(|port| port[field] == number)
}

fn has_address(service: &Value, address: IpAddr) -> bool {
    let balanced = service.array_at("/status/loadBalancer/ingress").iter().map(|ingress| &ingress["ip"]);
    let own = service.array_at("/spec/clusterIPs").iter().chain(service.array_at("/spec/externalIPs"));
    own.chain(balanced).any(|own| own.str_or_empty().parse() == Ok(address))
}

/// The first replica to accept a connection. They take turns at being tried first.
async fn dial_replicas(
    routes: &Routes,
    endpoint: &Endpoint,
    mut replicas: Vec<Replica>,
    deadline: Instant,
) -> Result<Pods, ApiError> {
    let first = routes.next_turn() % replicas.len().max(1);
    replicas.rotate_left(first);

    let mut attempts = FuturesUnordered::new();
    for (index, replica) in replicas.iter().enumerate() {
        let delay = FALLBACK_PERIOD * index as u32 / replicas.len() as u32;
        attempts.push(async move {
            if index > 0 {
                tokio::time::sleep(delay).await;
            }
            (&replica.destination, routes.dial(&replica.destination).await)
        });
    }

    let mut silent = Vec::from_iter(replicas.iter().map(|replica| &replica.destination));
    let mut is_overloaded = false;
    let given_up_at = deadline.min(Instant::now() + CONNECT_TIMEOUT);
    while let Ok(Some((destination, outcome))) = timeout_at(given_up_at, attempts.next()).await {
        match outcome {
            Ok(stream) => {
                endpoint.reached.record(destination.address());
                return Ok(Pods::Running(Connection { destination: destination.clone(), stream }));
            }
            Err(error) => {
                tracing::debug!(%error, "a webhook's pod accepts no connection");
                is_overloaded |= error.is_overload;
                silent.retain(|other| *other != destination);
            }
        }
    }

    // A server whose backlog is full drops SYNs, so anyone who can keep a webhook busy could otherwise pass it.
    silent.retain(|destination| endpoint.reached.is_within(destination.address(), BUSY_PERIOD));
    if is_overloaded || has_live_node(routes, &silent).await? {
        return Ok(Pods::NotKnownDown);
    }
    Ok(Pods::Down(NotRunning::Unreachable))
}

/// Whether the kubelet of any of these pods accepts a connection. A node that is not known counts as alive.
async fn has_live_node(routes: &Routes, pods: &[&Destination]) -> Result<bool, ApiError> {
    let mut attempts = FuturesUnordered::new();
    for pod in pods {
        let Destination::Pod { node, .. } = pod else { return Ok(true) };
        let Some(object) = routes.lookup.get("", "nodes", "", node).await? else { continue };
        if let Some(address) = kubelet_address(&object) {
            let kubelet = Destination::Kubelet { node: node.clone(), address };
            attempts.push(async move { routes.dial(&kubelet).await.is_ok() });
        }
    }

    let given_up_at = Instant::now() + KUBELET_TIMEOUT;
    while let Ok(Some(is_alive)) = timeout_at(given_up_at, attempts.next()).await {
        if is_alive {
            return Ok(true);
        }
    }
    Ok(false)
}

fn kubelet_address(node: &Value) -> Option<SocketAddr> {
    let port = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64()?;
    let entry = node.array_at("/status/addresses").iter().find(|entry| entry["type"] == "InternalIP")?;
    let address: IpAddr = entry.str_field("address").parse().ok()?;
    is_dialable(address).then_some(SocketAddr::new(address, u16::try_from(port).ok()?))
}
