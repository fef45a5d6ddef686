//! The `clientConfig` of a webhook or an APIService, parsed once, with its TLS configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use offload::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use tokio::time::Instant;

/// The network location of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Url {
        host: String,
        /// 443 by default.
        port: u16,
    },
    Service {
        namespace: String,
        name: String,
        port: u16,
    },
}

/// Why a `clientConfig` is unusable.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientConfigError {
    #[error("{url:?}: {message}")]
    InvalidUrl { url: String, message: String },
    #[error("{url:?} has no host")]
    NoHost { url: String },
    #[error("{0} is not a valid port")]
    InvalidPort(u64),
    #[error("clientConfig has neither a URL nor a Service")]
    NoTarget,
    #[error(transparent)]
    CaBundleEncoding(#[from] base64::DecodeError),
    #[error("{message}")]
    Tls { message: String },
    #[error("TLS to pods is not configured")]
    NoInsecureTls,
}

/// A webhook or an aggregated API server.
#[derive(Debug)]
pub struct Endpoint {
    pub target: Target,
    pub url: String,
    /// The CA bundle in PEM; the system's CAs if it is empty.
    pub authorities: Vec<u8>,
    /// Built on first use.
    pub tls: OnceLock<Result<Arc<ClientConfig>, ClientConfigError>>,
    /// Each endpoint has its own, so a connection is not reused for another webhook, or after its CA bundle has changed.
    pub clients: Mutex<Clients>,
    pub reached: Arc<Reached>,
}

/// When each address of an endpoint last accepted a connection.
#[derive(Debug, Default)]
pub struct Reached(Mutex<BTreeMap<SocketAddr, Instant>>);

impl Reached {
    /// Pods come and go, so an address is forgotten after this time.
    const RETENTION: Duration = Duration::from_mins(10);

    pub fn record(&self, address: SocketAddr) {
        let mut times = self.0.lock();
        times.retain(|_, time| time.elapsed() < Self::RETENTION);
        times.insert(address, Instant::now());
    }

    pub fn is_within(&self, address: SocketAddr, period: Duration) -> bool {
        self.0.lock().get(&address).is_some_and(|time| time.elapsed() < period)
    }
}

/// A client for each replica that has been called, so that calls rotate although connections are kept.
#[derive(Debug, Default)]
pub struct Clients {
    pub key: ConnectionKey,
    /// In the order of the key's addresses.
    pub by_replica: Vec<Arc<http_client::Client>>,
    pub next_replica: usize,
}

/// What an endpoint's connections depend on. They are replaced when it changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConnectionKey {
    /// The host that a Service of type ExternalName stands for.
    pub external_name: Option<String>,
    /// The ready endpoints of any other Service, so that a pod that is no longer ready gets no further calls.
    pub addresses: Vec<SocketAddr>,
    /// A connection keeps the certificate of its handshake, even after that has expired.
    pub client_certificate: Vec<CertificateDer<'static>>,
}

impl Endpoint {
    /// Parses a `clientConfig`.
    pub fn from_client_config(client_config: &Value) -> Result<Endpoint, ClientConfigError> {
        let Location { target, authority, path } = parse_location(client_config)?;
        Ok(Endpoint {
            target,
            url: format!("https://{authority}{path}"),
            authorities: STANDARD.decode(client_config.str_field("caBundle"))?,
            tls: OnceLock::new(),
            clients: Mutex::default(),
            reached: Arc::default(),
        })
    }

    /// A TLS configuration that trusts the endpoint's CA bundle.
    pub fn build_tls_config(&self) -> Result<ClientConfig, ClientConfigError> {
        http_client::tls_config(&self.authorities)
            .map_err(|error| ClientConfigError::Tls { message: error.to_string() })
    }

    pub fn port(&self) -> u16 {
        match self.target {
            Target::Url { port, .. } | Target::Service { port, .. } => port,
        }
    }

    /// The name that its certificate must be for, and that requests call it by.
    pub fn server_name(&self) -> String {
        match &self.target {
            Target::Url { host, .. } => host.clone(),
            Target::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
        }
    }
}

/// Where a `clientConfig` points.
struct Location {
    target: Target,
    /// The host and port as written in a URL.
    authority: String,
    path: String,
}

fn parse_location(client_config: &Value) -> Result<Location, ClientConfigError> {
    match client_config["url"].as_str() {
        Some(url) => parse_url(url),
        None => parse_service_reference(&client_config["service"]),
    }
}

fn parse_url(url: &str) -> Result<Location, ClientConfigError> {
    let uri = url
        .parse::<http::Uri>()
        .map_err(|error| ClientConfigError::InvalidUrl { url: url.to_owned(), message: error.to_string() })?;
    let authority = uri.authority().ok_or_else(|| ClientConfigError::NoHost { url: url.to_owned() })?;

    // An IPv6 address has brackets in a URL and nowhere else.
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let target = Target::Url { host, port: authority.port_u16().unwrap_or(443) };
    // `Uri` reports a missing path as `/`.
    let path = if url.ends_with('/') || uri.path() != "/" { uri.path() } else { "" };
    Ok(Location { target, authority: authority.as_str().to_owned(), path: path.to_owned() })
}

fn parse_service_reference(service: &Value) -> Result<Location, ClientConfigError> {
    let port = service["port"].as_u64().unwrap_or(443);
    let port = u16::try_from(port).map_err(|_| ClientConfigError::InvalidPort(port))?;
    let namespace = service.str_field("namespace").to_owned();
    let name = service.str_field("name").to_owned();
    if namespace.is_empty() || name.is_empty() {
        return Err(ClientConfigError::NoTarget);
    }

    let path = service.str_field("path").trim_start_matches('/');
    let authority = format!("{name}.{namespace}.svc:{port}");
    Ok(Location { target: Target::Service { namespace, name, port }, authority, path: format!("/{path}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn client_configs_are_parsed() {
        let service = |path: Value| json!({"service": {"namespace": "n", "name": "s", "path": path}});
        for (client_config, server_name, url) in [
            (json!({"url": "https://a.example.com"}), "a.example.com", "https://a.example.com"),
            (json!({"url": "https://a:8443/x/y"}), "a", "https://a:8443/x/y"),
            (json!({"url": "https://[::1]:9/"}), "::1", "https://[::1]:9/"),
            (service(json!("/p")), "s.n.svc", "https://s.n.svc:443/p"),
            (service(Value::Null), "s.n.svc", "https://s.n.svc:443/"),
        ] {
            let found = Endpoint::from_client_config(&client_config).expect("a place");
            assert_eq!((&*found.server_name(), &*found.url), (server_name, url));
        }
        for nowhere in
            [json!({}), json!({"url": "/x"}), json!({"url": ""}), json!({"service": {"name": "s"}})]
        {
            Endpoint::from_client_config(&nowhere).expect_err("nowhere");
        }
    }
}
