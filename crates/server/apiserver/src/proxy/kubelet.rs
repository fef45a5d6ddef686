//! The kubelet client: finds and checks the address of a node's kubelet, and sends requests through a [`Kubelets`]
//! transport.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api_machinery::meta;
use api_machinery::status::{ApiError, Reason};
use api_machinery::tunnel::is_dialable;
use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use http::{Request, StatusCode};
use rustls::ClientConfig;
use serde_json::Value;

use crate::egress::{Egress, Routes};
use crate::exchange::Exchanged;
use crate::storage::watch::Cache;
use crate::types::{Lookup, RequestBody};

const KUBELET_PORT: u64 = 10250;

/// The address of a kubelet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeletAddress {
    /// The node's name, which its certificate is for as well.
    pub node: String,
    /// The address that was checked and must be used.
    pub address: IpAddr,
    /// The port.
    pub port: u16,
}

impl KubeletAddress {
    /// Address and port.
    pub fn socket(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// The 502 for a kubelet that redirects.
    pub fn redirected(&self, status: StatusCode) -> ApiError {
        let text = format!("the kubelet of node {} responded with {}", self.node, status.as_u16());
        ApiError::new(Reason::InternalError, text).with_code(StatusCode::BAD_GATEWAY.as_u16())
    }
}

/// A failed request to a kubelet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KubeletError(pub String);

/// The transport to kubelets: TLS with the server's client certificate, or a fake.
#[async_trait]
pub trait Kubelets: Send + Sync {
    /// Sends a request over a connection that `egress` makes. Bodies stream.
    async fn send(
        &self,
        egress: &dyn Egress,
        kubelet: &KubeletAddress,
        request: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError>;

    /// The TLS configuration for pods, whose certificates cannot be verified; `None` if TLS to pods is unsupported.
    fn tls_with_pods(&self) -> Option<Arc<ClientConfig>> {
        None
    }
}

/// Kubelets that cannot be reached, for servers without nodes.
#[derive(Debug, Default)]
pub struct NoKubelets;

#[async_trait]
impl Kubelets for NoKubelets {
    async fn send(
        &self,
        _: &dyn Egress,
        kubelet: &KubeletAddress,
        _: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError> {
        Err(KubeletError(format!("no transport to the kubelet of node {}", kubelet.node)))
    }
}

/// Finds a node's kubelet and sends requests to it.
pub(crate) struct KubeletClient {
    pub transport: Arc<dyn Kubelets>,
    pub routes: Arc<Routes>,
    pub cache: Arc<Cache>,
    /// The node address types to use, in order of preference.
    pub address_types: Vec<String>,
    pub allow_loopback: bool,
}

impl KubeletClient {
    /// Sends a request, through the node's tunnel if it has one.
    pub async fn send(
        &self,
        kubelet: &KubeletAddress,
        request: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError> {
        self.transport.send(&*self.routes, kubelet, request).await
    }

    pub async fn of_node(&self, name: &str) -> Result<KubeletAddress, ApiError> {
        let node = self.cache.get("", "nodes", "", name).await?;
        self.address(&*node.ok_or_else(|| ApiError::not_found("", "nodes", name))?)
    }

    pub async fn of_pod(&self, pod: &Value) -> Result<KubeletAddress, ApiError> {
        let node = crate::types::references::node_name(pod);
        if node.is_empty() {
            let text = format!("pod {} does not have a host assigned", meta::name(pod));
            return Err(ApiError::bad_request(text));
        }
        self.of_node(node).await
    }

    /// A node's first address of the preferred types. It must be a literal IP address that leads neither to this server
    /// nor to a cloud metadata service.
    fn address(&self, node: &Value) -> Result<KubeletAddress, ApiError> {
        let name = meta::name(node);
        let Some(address) = self.address_types.iter().find_map(|kind| address_of_type(node, kind)) else {
            let kinds = self.address_types.join(", ");
            return Err(ApiError::bad_request(format!(
                "node {name} has no IP address of these types: {kinds}"
            )));
        };
        let is_allowed_loopback = address.is_loopback() && self.allow_loopback;
        if !is_dialable(address) && !is_allowed_loopback {
            return Err(ApiError::bad_request(format!(
                "address {address} of node {name} is not allowed as a proxy target"
            )));
        }

        let reported = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64();
        let Ok(port) = u16::try_from(reported.filter(|port| *port != 0).unwrap_or(KUBELET_PORT)) else {
            return Err(ApiError::bad_request(format!("node {name} has an invalid kubelet port")));
        };
        Ok(KubeletAddress { node: name.to_owned(), address, port })
    }
}

fn address_of_type(node: &Value, kind: &str) -> Option<IpAddr> {
    let entry = node.array_at("/status/addresses").iter().find(|entry| entry["type"] == kind)?;
    entry.str_field("address").parse().ok()
}
