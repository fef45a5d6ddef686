//! The Leases by which servers that share a store announce themselves.

use std::net::SocketAddr;

use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;

use crate::types::Lookup;

/// The label of API server Leases, as upstream.
pub const IDENTITY_LABEL: &str = "apiserver.kubernetes.io/identity";
pub const IDENTITY: &str = "kube-apiserver";
/// The annotation that holds the server's port.
pub const PORT_ANNOTATION: &str = "skiff.dev/port";

/// What the Lease of an API server says.
#[derive(Debug, PartialEq, Eq)]
pub struct ServerLease {
    pub name: String,
    pub address: SocketAddr,
    pub revision: String,
}

/// Name, address and revision of a server's Lease; `None` for other Leases.
///
/// Stored data: a Lease may lack the port.
pub fn parse_lease(lease: &Value, own_port: u16) -> Option<ServerLease> {
    if lease["metadata"]["labels"][IDENTITY_LABEL] != IDENTITY {
        return None;
    }

    let port = lease["metadata"]["annotations"][PORT_ANNOTATION].as_str().and_then(|port| port.parse().ok());
    let port = port.filter(|port| *port > 0).unwrap_or(own_port);
    let address = SocketAddr::new(lease["spec"]["holderIdentity"].as_str()?.parse().ok()?, port);
    Some(ServerLease {
        name: meta::name(lease).to_owned(),
        address,
        revision: meta::resource_version(lease).to_owned(),
    })
}

/// The addresses of the servers that have a Lease.
pub async fn announced(lookup: &dyn Lookup, own_port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let leases = lookup
        .list_by_label("coordination.k8s.io", "leases", "kube-system", IDENTITY_LABEL, IDENTITY)
        .await?;
    Ok(leases.iter().filter_map(|lease| parse_lease(lease, own_port)).map(|lease| lease.address).collect())
}
