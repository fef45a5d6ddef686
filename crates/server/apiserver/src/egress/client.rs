//! The pooled HTTP client of a webhook or an aggregated API server, which dials through [`Routes`].

use std::sync::{Arc, PoisonError, Weak};

use anyhow::{Context as _, Result, anyhow};
use api_machinery::field::go_quote;
use api_machinery::status::ApiError;
use futures::FutureExt as _;
use http_client::dial::{self, Attempt, Dialer};
use http_client::{Client, ClientOptions, Proxies};
use streaming::Stream;

use super::service::{ServicePort, Trust, resolve_endpoints};
use super::{Destination, Egress as _, Routes};
use crate::endpoint::{ConnectionKey, Endpoint, Target};

/// The client for the next request to an endpoint. Errors are worded as upstream's client does.
pub async fn client_for(routes: &Arc<Routes>, endpoint: &Endpoint) -> Result<Arc<Client>> {
    let tls = endpoint.tls.get_or_init(|| endpoint.build_tls_config().map(Arc::new)).clone()?;

    let mut key = ConnectionKey::default();
    if let Some(identity) = tls.client_auth_cert_resolver.resolve(&[], &[]) {
        key.client_certificate.clone_from(&identity.cert);
    }
    if let Target::Service { namespace, name, port } = &endpoint.target {
        key.external_name = routes.external_name(namespace, name).await?;
        if key.external_name.is_none() {
            let ready =
                resolve_endpoints(&*routes.lookup, namespace, name, ServicePort::Number(*port), Trust::All)
                    .await;
            let ready = ready.map_err(|error| unresolved_error(&error, name))?;
            key.addresses = ready.iter().map(Destination::address).collect();
        }
    }

    let mut current = endpoint.client.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((current_key, client)) = &*current
        && *current_key == key
    {
        return Ok(client.clone());
    }

    let proxies = match endpoint.target {
        Target::Url { .. } => Proxies::from_env().with_direct_fallback(),
        Target::Service { .. } => Proxies::default(),
    };
    let dialer = ClusterDialer {
        routes: Arc::downgrade(routes),
        target: endpoint.target.clone(),
        external_name: key.external_name.clone(),
    };
    let options = ClientOptions {
        tls: Some(tls),
        server_name: Some(endpoint.server_name()),
        proxies,
        dialer: Some(Box::new(dialer)),
    };

    let client = Arc::new(Client::with_options(options));
    *current = Some((key, client.clone()));
    Ok(client)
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
    target: Target,
    external_name: Option<String>,
}

impl Dialer for ClusterDialer {
    fn dial<'a>(&'a self, host: &'a str, port: u16) -> Attempt<'a> {
        Box::pin(async move {
            let routes = self.routes.upgrade().context("the server is shutting down")?;
            match (&self.target, &self.external_name) {
                (Target::Url { .. }, _) => dial_host(&routes, host, port).await,
                // The certificate must still be for the Service's name in the cluster.
                (Target::Service { .. }, Some(external_name)) => {
                    dial_host(&routes, external_name, port).await
                }
                (Target::Service { namespace, name, .. }, None) => {
                    let (stream, _) = routes
                        .connect_service(namespace, name, ServicePort::Number(port), Trust::All)
                        .await?;
                    Ok(stream)
                }
            }
        })
    }
}

async fn dial_host(routes: &Routes, host: &str, port: u16) -> Result<Stream> {
    let mut attempts = Vec::new();
    for address in dial::resolve(host, port).await? {
        attempts.push(async move { Ok(routes.dial(&Destination::Address(address)).await?) }.boxed());
    }
    dial::first_to_connect(attempts).await
}
