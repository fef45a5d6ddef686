//! The pooled HTTP client of a webhook or an aggregated API server, which dials through [`Routes`].

use std::sync::{Arc, Weak};

use anyhow::{Context as _, Result, anyhow};
use api_machinery::field::go_quote;
use api_machinery::status::ApiError;
use futures::FutureExt as _;
use http_client::dial::{self, Attempt, Dialer};
use http_client::{Client, ClientOptions, Proxies};
use offload::Mutex;
use rustls::ClientConfig;
use rustls::client::{ResolvesClientCert, Resumption};
use streaming::Stream;

use super::service::{ServicePort, Trust, resolve_endpoints};
use super::{Destination, Egress as _, MAX_ENDPOINT_ATTEMPTS, Routes};
use crate::types::endpoint::{Clients, ConnectionKey, Endpoint, Reached, Target};

/// A connection to a replica, before its TLS handshake.
pub struct Connection {
    pub destination: Destination,
    pub stream: Stream,
}

/// The client for the next request to an endpoint. Errors are worded as upstream's client does.
pub async fn client_for(
    routes: &Arc<Routes>,
    endpoint: &Endpoint,
    certificate: Option<&Arc<dyn ResolvesClientCert>>,
) -> Result<Arc<Client>> {
    let tls = shared_tls_config(endpoint)?;

    let mut key = ConnectionKey::default();
    if let Some(identity) = certificate.and_then(|certificate| certificate.resolve(&[], &[])) {
        key.client_certificate.clone_from(&identity.cert);
    }
    let mut replicas = Vec::new();
    if let Target::Service { namespace, name, port } = &endpoint.target {
        key.external_name = routes.external_name(namespace, name).await?;
        if key.external_name.is_none() {
            let found =
                resolve_endpoints(&*routes.lookup, namespace, name, ServicePort::Number(*port), Trust::All)
                    .await;
            replicas = found.map_err(|error| unresolved_error(&error, name))?;
            key.addresses = replicas.iter().map(Destination::address).collect();
        }
    }

    let mut clients = endpoint.clients.lock();
    if clients.key != key {
        *clients = Clients { key, ..Clients::default() };
    }

    // The second family of a dual-stack Service has the same pods again, so it is only a fallback.
    let mut families = replicas.chunk_by(|a, b| a.address().is_ipv6() == b.address().is_ipv6());
    let primary = families.next().unwrap_or_default();
    let secondary = families.next().unwrap_or_default();

    let turn = clients.next_replica;
    clients.next_replica = (turn + 1) % primary.len().max(1);
    if let Some(client) = clients.by_replica.get(turn) {
        return Ok(client.clone());
    }

    let proxies = match endpoint.target {
        Target::Url { .. } => Proxies::from_env(),
        Target::Service { .. } => Proxies::default(),
    };
    let dialer = ClusterDialer {
        routes: Arc::downgrade(routes),
        replicas: [replicas_to_try(primary, turn), replicas_to_try(secondary, turn)].concat(),
        external_name: clients.key.external_name.clone(),
        connected: Mutex::default(),
        reached: endpoint.reached.clone(),
    };
    let options = ClientOptions {
        tls: Some(with_certificate(tls, certificate)),
        server_name: Some(endpoint.server_name()),
        proxies,
        dialer: Some(Box::new(dialer)),
    };

    let client = Arc::new(Client::with_options(options));
    clients.by_replica.push(client.clone());
    Ok(client)
}

/// A client for one call, which begins on `connection`.
pub fn client_on(
    routes: &Arc<Routes>,
    endpoint: &Endpoint,
    certificate: Option<&Arc<dyn ResolvesClientCert>>,
    connection: Connection,
) -> Result<Arc<Client>> {
    let dialer = ClusterDialer {
        routes: Arc::downgrade(routes),
        replicas: vec![connection.destination],
        external_name: None,
        connected: Mutex::new(Some(connection.stream)),
        reached: endpoint.reached.clone(),
    };
    Ok(Arc::new(Client::with_options(ClientOptions {
        tls: Some(with_certificate(shared_tls_config(endpoint)?, certificate)),
        server_name: Some(endpoint.server_name()),
        proxies: Proxies::default(),
        dialer: Some(Box::new(dialer)),
    })))
}

fn shared_tls_config(endpoint: &Endpoint) -> Result<Arc<ClientConfig>> {
    Ok(endpoint.tls.get_or_init(|| endpoint.build_tls_config().map(Arc::new)).clone()?)
}

fn with_certificate(
    mut tls: Arc<ClientConfig>,
    certificate: Option<&Arc<dyn ResolvesClientCert>>,
) -> Arc<ClientConfig> {
    if let Some(certificate) = certificate {
        let config = Arc::make_mut(&mut tls);
        config.client_auth_cert_resolver = certificate.clone();
        // A resumed session would keep the old certificate after a renewal.
        config.resumption = Resumption::disabled();
    }
    tls
}

/// The replica whose turn it is, and those that stand in if it accepts no connection.
fn replicas_to_try(all: &[Destination], turn: usize) -> Vec<Destination> {
    all.iter().cycle().skip(turn).take(MAX_ENDPOINT_ATTEMPTS.min(all.len())).cloned().collect()
}

fn unresolved_error(error: &ApiError, service: &str) -> anyhow::Error {
    if error.code() == 404 {
        anyhow!("service {} not found", go_quote(service))
    } else {
        anyhow!("{}", error.message())
    }
}

struct ClusterDialer {
    /// Weak, because the routes read the caches that hold endpoints.
    routes: Weak<Routes>,
    /// Empty for a URL, and for a Service of type ExternalName.
    replicas: Vec<Destination>,
    external_name: Option<String>,
    /// The result of the first dial, if it is there already.
    connected: Mutex<Option<Stream>>,
    reached: Arc<Reached>,
}

impl Dialer for ClusterDialer {
    fn dial<'a>(&'a self, host: &'a str, port: u16) -> Attempt<'a> {
        Box::pin(async move {
            if let Some(stream) = self.connected.lock().take() {
                return Ok(stream);
            }
            let routes = self.routes.upgrade().context("the server is shutting down")?;

            let mut destinations = self.replicas.clone();
            if destinations.is_empty() {
                // With an external name, the certificate must still be for the Service's name in the cluster.
                let addresses = dial::resolve(self.external_name.as_deref().unwrap_or(host), port).await?;
                destinations.extend(addresses.into_iter().map(Destination::Address));
            }

            let mut attempts = Vec::new();
            for destination in destinations {
                let routes = routes.clone();
                let attempt = async move {
                    let stream = routes.dial(&destination).await?;
                    self.reached.record(destination.address());
                    Ok(stream)
                };
                attempts.push(attempt.boxed());
            }
            dial::first_to_connect(attempts).await
        })
    }
}
