//! Egress: connections from the server to kubelets, pods and Services, through the tunnel of the destination's node if
//! it has one, and directly otherwise.
//!
//! No name is resolved here: a destination is an address that was read from API objects and checked once.
//!
//! It knows no admission and no verb.

pub(crate) mod client;
pub(crate) mod connect;
pub mod service;
mod tunnel;
pub(crate) mod webhook;
pub(crate) mod webhook_pods;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_machinery::range::Range;
use api_machinery::status::ApiError;
use api_machinery::tunnel::{STREAMS, TIMEOUT, dial_error};
use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use bytes::Bytes;
use http::Response;
use offload::Mutex;
use serde_json::Value;
use streaming::Stream;

use self::service::{ServicePort, Trust};
use self::tunnel::{DialError, Tunnel};
use crate::types::Lookup;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A node may reach this server by several routes. Beyond this limit its oldest tunnel is closed.
const MAX_TUNNELS_PER_NODE: usize = 4;
/// Endpoints of a Service that are tried before giving up.
const MAX_ENDPOINT_ATTEMPTS: usize = 3;

/// Which traffic uses tunnels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// None; nodes cannot open tunnels.
    Disabled,
    /// Traffic to kubelets.
    Agent,
    /// Traffic to kubelets and pods.
    #[default]
    Pod,
    /// Traffic to kubelets, pods and Services.
    Cluster,
}

/// The destination of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The kubelet of a node.
    Kubelet {
        /// The node's name.
        node: String,
        /// The kubelet's address.
        address: SocketAddr,
    },
    /// A pod, or another port on a known node.
    Pod {
        /// The node's name.
        node: String,
        /// The pod's address.
        address: SocketAddr,
    },
    /// Any address; its node, if it has one, is looked up.
    Address(SocketAddr),
}

impl Destination {
    /// The address.
    pub fn address(&self) -> SocketAddr {
        match self {
            Destination::Kubelet { address, .. }
            | Destination::Pod { address, .. }
            | Destination::Address(address) => *address,
        }
    }
}

/// A failure to connect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("dial tcp {address}: {why}")]
pub struct EgressError {
    /// The destination.
    pub address: SocketAddr,
    /// The cause, in upstream's wording where there is one.
    pub why: String,
    /// Whether no attempt was made, so that the failure says nothing about the destination.
    pub is_overload: bool,
}

impl EgressError {
    fn new(address: SocketAddr, why: String) -> EgressError {
        EgressError { address, why, is_overload: false }
    }
}

/// A failure to connect to a Service.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The Service does not exist or has no ready endpoints.
    #[error("{}", .0.message())]
    Unresolved(ApiError),
    /// None of the tried endpoints is reachable.
    #[error(transparent)]
    Unreachable(#[from] EgressError),
}

/// Opens connections into the cluster.
#[async_trait]
pub trait Egress: Send + Sync {
    /// A connection to `destination`. Takes a few seconds at most.
    async fn dial(&self, destination: &Destination) -> Result<Stream, EgressError>;
}

/// Dials through the nodes' tunnels or directly.
pub struct Routes {
    mode: Mode,
    services: Option<Range>,
    tunnels: Tunnels,
    lookup: Arc<dyn Lookup>,
    turn: AtomicUsize,
    /// The memory for the responses of webhooks and aggregated servers.
    pub(crate) responses: webhook::ResponseBudget,
}

impl Routes {
    /// No tunnels yet. Reads nodes through `lookup`; `services` is the Services' range.
    pub fn new(mode: Mode, services: Option<Range>, lookup: Arc<dyn Lookup>, memory_limit: u64) -> Routes {
        let responses = webhook::ResponseBudget::new(memory_limit);
        Routes {
            mode,
            services,
            tunnels: Tunnels::default(),
            lookup,
            turn: AtomicUsize::default(),
            responses,
        }
    }

    /// Connects to an endpoint of a Service port, round robin, trying further ones on failure. Also returns its
    /// address.
    pub async fn connect_service(
        &self,
        namespace: &str,
        name: &str,
        port: ServicePort<'_>,
        trust: Trust,
    ) -> Result<(Stream, SocketAddr), ServiceError> {
        let found = service::resolve_endpoints(&*self.lookup, namespace, name, port, trust).await;
        let all = found.map_err(ServiceError::Unresolved)?;

        let turn = self.next_turn();
        let mut attempts =
            all.iter().cycle().skip(turn % all.len()).take(MAX_ENDPOINT_ATTEMPTS.min(all.len()));
        let mut destination = attempts.next().expect("a resolved Service has at least one endpoint");

        loop {
            match self.dial(destination).await {
                Ok(stream) => return Ok((stream, destination.address())),
                Err(error) => {
                    let Some(next) = attempts.next() else { return Err(error.into()) };
                    tracing::debug!(%error, "trying the next endpoint");
                    destination = next;
                }
            }
        }
    }

    fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// The host that a Service of type ExternalName stands for. `None` for any other Service.
    async fn external_name(&self, namespace: &str, name: &str) -> Result<Option<String>, ApiError> {
        let service = self.lookup.get("", "services", namespace, name).await?;
        let service = service.filter(|service| service.str_at("/spec/type") == "ExternalName");
        Ok(service.map(|service| service.str_at("/spec/externalName").to_owned()))
    }

    /// How many tunnels a node has open.
    pub fn tunnel_count(&self, node: &str) -> usize {
        self.tunnels.of_node(node).len()
    }

    /// Sends a request to a node's agent, through its newest tunnel. No address in the Node decides where it goes.
    pub(crate) async fn post_to_agent(
        &self,
        node: &str,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Bytes>, ApiError> {
        let Some(tunnel) = self.tunnels.of_node(node).into_iter().next() else {
            return Err(ApiError::service_unavailable("the node has no tunnel to this server"));
        };
        let response = tunnel.post(path, body).await;
        response.map_err(|error| ApiError::service_unavailable(format!("the node's tunnel: {error}")))
    }

    /// The open tunnels by which `destination` is reached, best first; none where it is reached directly.
    async fn tunnels_to(&self, destination: &Destination) -> Vec<Arc<Tunnel>> {
        match destination {
            Destination::Kubelet { node, .. } if self.mode >= Mode::Agent => self.tunnels.of_node(node),
            Destination::Pod { node, .. } if self.mode >= Mode::Pod => self.tunnels.of_node(node),
            Destination::Address(address) if self.mode >= Mode::Pod && !self.tunnels.is_empty() => {
                self.tunnels_to_address(address.ip()).await
            }
            _ => Vec::new(),
        }
    }

    async fn tunnels_to_address(&self, address: IpAddr) -> Vec<Arc<Tunnel>> {
        if self.mode >= Mode::Cluster && self.services.is_some_and(|range| range.contains(address)) {
            // Every node can route to every Service.
            return self.tunnels.any();
        }

        let nodes = match self.lookup.scan("", "nodes", None, "").await {
            Ok(nodes) => nodes,
            Err(error) => {
                tracing::warn!(message = error.message(), "failed to list nodes; dialing directly");
                return Vec::new();
            }
        };
        let Some(node) = nodes.flatten().find(|node| node_has_address(node, address)) else {
            return Vec::new();
        };
        self.tunnels.of_node(api_machinery::meta::name(&node))
    }

    async fn dial_tunnels(
        &self,
        tunnels: &[Arc<Tunnel>],
        address: SocketAddr,
    ) -> Result<Stream, EgressError> {
        let mut why = String::new();
        for tunnel in tunnels {
            match tunnel.dial(address).await {
                Ok(stream) => return Ok(stream),
                Err(DialError::Gone(what)) => why = what,
                // The node tried and failed; another tunnel to it would too.
                Err(DialError::Refused(why)) => return Err(EgressError::new(address, why)),
                Err(DialError::Full) => {
                    let why = format!("the node's tunnel is at its limit of {STREAMS} connections");
                    return Err(EgressError { address, why, is_overload: true });
                }
            }
        }
        Err(EgressError::new(address, why))
    }
}

#[async_trait]
impl Egress for Routes {
    async fn dial(&self, destination: &Destination) -> Result<Stream, EgressError> {
        let address = destination.address();
        let timeout = |_| EgressError::new(address, TIMEOUT.to_owned());

        let tunnels = self.tunnels_to(destination).await;
        if !tunnels.is_empty() {
            return tokio::time::timeout(DIAL_TIMEOUT, self.dial_tunnels(&tunnels, address))
                .await
                .map_err(timeout)?;
        }

        match tokio::time::timeout(DIAL_TIMEOUT, transport::tcp::connect(address)).await.map_err(timeout)? {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(EgressError::new(address, dial_error(&error))),
        }
    }
}

/// Whether an address is one of a node's pods, or the node's own.
fn node_has_address(node: &Value, address: IpAddr) -> bool {
    let own_addresses = node["status"].array_field("addresses");
    pod_ranges(node).any(|range| range.contains(address))
        || own_addresses.iter().any(|entry| entry.str_field("address").parse() == Ok(address))
}

fn pod_ranges(node: &Value) -> impl Iterator<Item = Range> + '_ {
    let all = node.array_at("/spec/podCIDRs").iter();
    let one = node.pointer("/spec/podCIDR").into_iter();
    all.chain(one).filter_map(Value::as_str).filter_map(|range| range.parse().ok())
}

/// The open tunnels, by node.
#[derive(Default)]
struct Tunnels(Mutex<BTreeMap<String, Vec<Arc<Tunnel>>>>);

impl Tunnels {
    fn lock(&self) -> offload::MutexGuard<'_, BTreeMap<String, Vec<Arc<Tunnel>>>> {
        self.0.lock()
    }

    /// Adds a tunnel, and closes the node's oldest if there are too many.
    fn add(&self, node: &str, tunnel: Arc<Tunnel>) {
        let mut all = self.lock();
        let of_node = all.entry(node.to_owned()).or_default();
        of_node.push(tunnel);
        if of_node.len() > MAX_TUNNELS_PER_NODE {
            of_node.remove(0).end.cancel();
        }
    }

    fn remove(&self, node: &str, tunnel: &Arc<Tunnel>) {
        let mut all = self.lock();
        let Some(of_node) = all.get_mut(node) else { return };
        of_node.retain(|other| !Arc::ptr_eq(other, tunnel));
        if of_node.is_empty() {
            all.remove(node);
        }
    }

    fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// The tunnels of a node, newest first.
    fn of_node(&self, node: &str) -> Vec<Arc<Tunnel>> {
        self.lock().get(node).map(|of_node| of_node.iter().rev().cloned().collect()).unwrap_or_default()
    }

    fn any(&self) -> Vec<Arc<Tunnel>> {
        self.lock()
            .values()
            .filter_map(|of_node| of_node.last())
            .take(MAX_TUNNELS_PER_NODE)
            .cloned()
            .collect()
    }
}
