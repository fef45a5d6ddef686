//! Resolves the target of a `proxy` request to a checked address of a pod, a node or its kubelet. `egress` resolves
//! Services.
//!
//! Only literal IP addresses are used; no name is resolved.

use std::net::SocketAddr;

use api_machinery::status::ApiError;
use api_machinery::tunnel::is_dialable;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::kubelet::{KubeletAddress, KubeletClient};
use crate::call::ResourceCall;
use crate::egress::Destination;
use crate::egress::service::pod_addresses;
use crate::storage::watch::Cache;
use crate::types::Lookup;
use crate::types::references::node_name;

/// The backend of a proxied request.
pub enum Target {
    Kubelet(KubeletAddress),
    /// A pod or another port of a node, without credentials.
    Pod {
        to: Destination,
        tls: bool,
    },
    /// An endpoint of a Service, without credentials.
    Service {
        namespace: String,
        name: String,
        /// By number or name.
        port: String,
        tls: bool,
    },
}

/// A backend and the URL to request from it.
pub struct BackendRequest {
    pub target: Target,
    pub path_and_query: String,
}

/// `name`, `name:port` or `scheme:name:port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TargetName<'a> {
    tls: bool,
    name: &'a str,
    port: &'a str,
}

impl<'a> TargetName<'a> {
    fn parse(text: &'a str) -> Option<TargetName<'a>> {
        let parts: Vec<&str> = text.split(':').collect();
        let (tls, name, port) = match parts[..] {
            [name] => (false, name, ""),
            [name, port] | ["" | "http", name, port] => (false, name, port),
            ["https", name, port] => (true, name, port),
            _ => return None,
        };
        if name.is_empty() { None } else { Some(TargetName { tls, name, port }) }
    }

    /// The port number, defaulting to `default` and then to that of the scheme.
    fn number(&self, default: Option<u16>) -> Option<u16> {
        if self.port.is_empty() {
            return default.or(Some(if self.tls { 443 } else { 80 }));
        }
        self.port.parse().ok().filter(|port| *port != 0)
    }
}

/// Resolves the backend of a request. `tail` is the path after the subresource.
pub async fn resolve(
    cache: &Cache,
    kubelets: &KubeletClient,
    call: &ResourceCall,
    tail: &str,
    query: &str,
) -> Result<BackendRequest, ApiError> {
    let invalid = |kind: &str| ApiError::bad_request(format!("invalid {kind} request {:?}", call.info.name));
    let id = |kind: &str| TargetName::parse(&call.info.name).ok_or_else(|| invalid(kind));
    let target = match call.resource.plural.as_ref() {
        "pods" => resolve_pod(cache, call, id("pod")?).await?.ok_or_else(|| invalid("pod"))?,
        "services" => {
            let TargetName { tls, name, port } = id("service")?;
            Target::Service {
                namespace: call.namespace.clone(),
                name: name.to_owned(),
                port: port.to_owned(),
                tls,
            }
        }
        _ => resolve_node(kubelets, id("node")?).await?.ok_or_else(|| invalid("node"))?,
    };

    let question = if query.is_empty() { "" } else { "?" };
    let slash = if tail.is_empty() { "/" } else { "" };
    Ok(BackendRequest { target, path_and_query: format!("{slash}{tail}{question}{query}") })
}

/// A pod at its own address; the default port is the first that it declares.
async fn resolve_pod(
    cache: &Cache,
    call: &ResourceCall,
    id: TargetName<'_>,
) -> Result<Option<Target>, ApiError> {
    let pod = cache.get("", "pods", &call.namespace, id.name).await?;
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", id.name))?;
    let address =
        pod_addresses(&pod).next().filter(|address| is_dialable(*address)).ok_or_else(not_allowed)?;
    let Some(port) = id.number(first_declared_port(&pod)) else { return Ok(None) };

    let to = Destination::Pod { node: node_name(&pod).to_owned(), address: SocketAddr::new(address, port) };
    Ok(Some(Target::Pod { to, tls: id.tls }))
}

fn first_declared_port(pod: &Value) -> Option<u16> {
    let containers = pod["spec"].array_field("containers");
    let port = containers.iter().find_map(|container| container.array_field("ports").first())?;
    u16::try_from(port["containerPort"].as_u64()?).ok()
}

/// The kubelet of a node, or another port of the node.
async fn resolve_node(kubelets: &KubeletClient, id: TargetName<'_>) -> Result<Option<Target>, ApiError> {
    let kubelet = kubelets.of_node(id.name).await?;
    let Some(port) = id.number(Some(kubelet.port)) else { return Ok(None) };
    if port == kubelet.port {
        return Ok(Some(Target::Kubelet(kubelet)));
    }

    // Only a kubelet, which is authenticated, may be at a loopback address.
    if !is_dialable(kubelet.address) {
        return Err(not_allowed());
    }
    let address = SocketAddr::new(kubelet.address, port);
    Ok(Some(Target::Pod { to: Destination::Pod { node: kubelet.node, address }, tls: id.tls }))
}

/// Upstream's error for a forbidden target address.
fn not_allowed() -> ApiError {
    ApiError::bad_request("address not allowed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_schemes_and_ports() {
        let table = [
            ("web", Some((false, "web", ""))),
            ("web:80", Some((false, "web", "80"))),
            ("web:http", Some((false, "web", "http"))),
            ("https:web:443", Some((true, "web", "443"))),
            ("http:web:", Some((false, "web", ""))),
            (":web:80", Some((false, "web", "80"))),
            ("ftp:web:80", None),
            ("a:b:c:d", None),
            (":80", None),
            ("", None),
        ];
        for (text, wanted) in table {
            let wanted = wanted.map(|(tls, name, port)| TargetName { tls, name, port });
            assert_eq!(TargetName::parse(text), wanted, "{text}");
        }
        let port = |text: &str, otherwise| TargetName::parse(text).and_then(|id| id.number(otherwise));
        assert_eq!(port("web", None), Some(80));
        assert_eq!(port("web", Some(8080)), Some(8080));
        assert_eq!(port("https:web:", None), Some(443));
        assert_eq!(port("web:9", Some(8080)), Some(9));
        for bad in ["web:0", "web:65536", "web:http", "web:-1"] {
            assert_eq!(port(bad, None), None, "{bad}");
        }
    }
}
