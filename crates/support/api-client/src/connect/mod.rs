//! Clients of an API server over the network: TLS with the cluster's CA, and HTTP/2 connections whose keep-alive pings
//! detect a peer that has vanished.

mod connection;
mod connector;
mod exec_plugin;
mod http_transport;
mod oidc_provider;
mod redial;
mod renewal;
mod server_choice;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use http::header::{AUTHORIZATION, HeaderValue};
use http::uri::{Authority, Scheme};
use http::{Request, Response, StatusCode, Uri};
use http_client::{ClientOptions, Opened, Protocols, Proxies};
pub use http_client::{HandshakeError, exempt_from_proxies};
use instrumentation::Component;
use kube::client::Body;
use offload::Mutex;
use offload::PathExt;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;
use tower::BoxError;
use transport::stream::Stream;

use self::connection::ResponseBody;
use self::connector::Connector;
use self::http_transport::Transport;
use crate::deadline::{Deadline, DeadlineBody};
use crate::failover::Failover;
use crate::identity::Identity;
use crate::kubeconfig::{Authorization, Credentials, Endpoint, Kubeconfig, KubeconfigError, Verification};
use crate::reload::Reloading;
use crate::throttling;
pub use crate::throttling::NoRetry;
use crate::token_file::TokenFile;

/// Why a client could not be created.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The kubeconfig, or a file that it names, is unreadable or invalid.
    #[error(transparent)]
    Kubeconfig(#[from] KubeconfigError),
    /// The server's URL is invalid.
    #[error("{0:?} is not of the form https://HOST:PORT")]
    Server(String),
    /// The CA, the credentials or a connection setting is invalid.
    #[error("invalid {0}: {1}")]
    Invalid(&'static str, String),
    /// The server cannot be reached.
    #[error("failed to connect to {0}: {1:#}")]
    Unreachable(String, anyhow::Error),
    /// rustls rejects a certificate or key.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// A client for the cluster and the user of a kubeconfig's current context.
///
/// When the kubeconfig or a file that it names changes, later requests use new connections with the new credentials.
/// Running requests, watches included, finish on the old ones.
pub fn from_kubeconfig(path: &Path) -> Result<kube::Client, ConnectError> {
    for_component(path, None, None)
}

/// Like [`from_kubeconfig`]. Requests count in the metrics of `component`, and go to the servers of `failover` while the
/// kubeconfig's is unavailable.
pub fn for_component(
    path: &Path,
    component: Option<Component>,
    failover: Option<Arc<Failover>>,
) -> Result<kube::Client, ConnectError> {
    let file = path.to_owned();
    let read = move || {
        let config = Kubeconfig::read(&file)?;
        Ok::<_, ConnectError>(LoadedKubeconfig {
            credentials: config.credentials()?,
            endpoint: config.endpoint,
            ignored: config.ignored,
        })
    };

    let name = PathBuf::from(path);
    let build = move |LoadedKubeconfig { credentials, endpoint, ignored }: &LoadedKubeconfig| {
        for field in ignored {
            tracing::warn!(kubeconfig = %name.display(), field, "ignoring unsupported kubeconfig field");
        }
        let sender = build_sender(
            &Endpoint { failover: failover.clone(), component, ..endpoint.clone() },
            credentials,
        );
        sender.map_err(|error| KubeconfigError::new(&name, error).into())
    };

    let sender = if path.is_regular_file() {
        Reloading::new(path.display().to_string(), read, build)?
    } else {
        Reloading::fixed(build(&read()?)?)
    };
    Ok(client_from_fn(move |request| sender.get()(request)))
}

/// What a reload compares: a kubeconfig, with the certificates and keys that it names.
#[derive(PartialEq)]
struct LoadedKubeconfig {
    credentials: Credentials,
    endpoint: Endpoint,
    ignored: Vec<&'static str>,
}

/// A client for a kubeconfig that is not a single file. Its credentials are not reloaded.
pub fn from_parsed(config: &Kubeconfig) -> Result<kube::Client, ConnectError> {
    for field in &config.ignored {
        tracing::warn!(field, "ignoring unsupported kubeconfig field");
    }
    let sender = build_sender(&config.endpoint, &config.credentials()?)?;
    Ok(client_from_fn(move |request| sender(request)))
}

/// Like [`from_parsed`], for requests that upgrade their connection, such as `exec`.
pub fn for_upgrades(config: &Kubeconfig) -> Result<kube::Client, ConnectError> {
    let endpoint = Endpoint { is_http1_only: true, ..config.endpoint.clone() };
    let sender = build_sender(&endpoint, &config.credentials()?)?;
    Ok(client_from_fn(move |request| sender(request)))
}

type ResponseFuture = BoxFuture<'static, Result<Response<DeadlineBody<ResponseBody>>, BoxError>>;
/// Authenticates and sends a request.
type Sender = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

fn client_from_fn(send: impl Fn(Request<Body>) -> ResponseFuture + Send + 'static) -> kube::Client {
    kube::Client::new(tower::service_fn(send), "default")
}

fn build_sender(endpoint: &Endpoint, credentials: &Credentials) -> Result<Sender, ConnectError> {
    let pool = match &credentials.certificate {
        Some((certificate, key)) => ConnectionPool::certified(endpoint, certificate, key)?,
        None => ConnectionPool::anonymous(endpoint)?,
    };

    Ok(match &credentials.authorization {
        Authorization::None => pool.into_sender(),
        Authorization::Token(token) => pool.with_authorization("Bearer", token)?,
        Authorization::Basic(pair) => pool.with_authorization("Basic", pair)?,
        Authorization::TokenFile(path) => {
            let file = Arc::new(TokenFile::new(path.clone()));
            pool.authorized_by(move || {
                let file = file.clone();
                async move { file.authorization().await }
            })
        }
        Authorization::Issued(issuer) => renewal::sender(issuer.clone(), endpoint.clone(), pool),
    })
}

/// A client whose certificate may be replaced while it is in use.
pub fn with_identity(
    server: &str,
    authority: &[u8],
    identity: Arc<Identity>,
) -> Result<kube::Client, ConnectError> {
    endpoint_with_identity(&Endpoint::new(server, authority), identity)
}

/// Like [`with_identity`], with the proxy and the TLS server name of a kubeconfig.
pub fn endpoint_with_identity(
    endpoint: &Endpoint,
    identity: Arc<Identity>,
) -> Result<kube::Client, ConnectError> {
    let endpoint = endpoint.clone();
    let resolver = identity.clone();
    let connect = move || {
        let mut tls = verifying_tls_config(resolver.authority().as_deref().unwrap_or(&endpoint.authority))?;
        tls.client_auth_cert_resolver = resolver.clone();
        ConnectionPool::new(&endpoint, tls)
    };

    // A connection keeps the certificate of its handshake, so a new certificate needs new connections.
    let current = Mutex::new((identity.version(), connect()?));
    Ok(client_from_fn(move |request| {
        // This may read the certificate's files, so it comes before the lock.
        let version = identity.version();
        let mut current = current.lock();
        if current.0 < version
            && let Ok(pool) = connect()
        {
            *current = (version, pool);
        }
        current.1.send(request)
    }))
}

/// A client that authenticates with a bearer token.
pub fn with_token(server: &str, authority: &[u8], token: &str) -> Result<kube::Client, ConnectError> {
    let sender =
        ConnectionPool::anonymous(&Endpoint::new(server, authority))?.with_authorization("Bearer", token)?;
    Ok(client_from_fn(move |request| sender(request)))
}

/// A client without credentials.
pub fn anonymous(endpoint: &Endpoint) -> Result<kube::Client, ConnectError> {
    let pool = ConnectionPool::anonymous(endpoint)?;
    Ok(client_from_fn(move |request| pool.send(request)))
}

/// A client that does not verify the server, for discovery. It must send no secret, and its responses must be verified.
pub fn unverified(server: &str) -> Result<kube::Client, ConnectError> {
    let pool = ConnectionPool::new(&Endpoint::new(server, &[]), any_certificate()?)?;
    Ok(client_from_fn(move |request| pool.send(request)))
}

/// A TLS configuration that accepts any certificate, for peers identified by their address alone, such as a probed pod.
pub fn any_certificate() -> Result<ClientConfig, rustls::Error> {
    trust::unverified_client_config()
}

/// Opens an HTTP/1.1 connection outside the pool, for upgrades and tunnels. Also returns the server's `host:port`.
pub async fn dedicated(
    server: &str,
    authority: &[u8],
    identity: &Arc<Identity>,
) -> Result<(TlsStream<Stream>, String), ConnectError> {
    let uri = parse_server_url(server, &Scheme::HTTPS)?;
    let mut config = verifying_tls_config(identity.authority().as_deref().unwrap_or(authority))?;
    config.client_auth_cert_resolver = identity.clone();

    let options = ClientOptions { tls: Some(Arc::new(config)), ..ClientOptions::default() };
    let stream = match http_client::Connector::new(options).open(&uri, Protocols::Http1).await {
        Ok(Opened::Tls(stream)) => *stream,
        Ok(Opened::Plain(_)) => return Err(ConnectError::Server(server.to_owned())),
        Err(error) => return Err(ConnectError::Unreachable(server.to_owned(), error)),
    };
    Ok((stream, uri.authority().map(ToString::to_string).unwrap_or_default()))
}

/// Connections to one API server. Clones share them.
#[derive(Clone)]
pub(crate) struct ConnectionPool {
    http: Arc<Transport>,
    authority: Option<Authority>,
    component: Option<Component>,
}

impl ConnectionPool {
    /// Connections without a client certificate.
    pub(crate) fn anonymous(endpoint: &Endpoint) -> Result<Self, ConnectError> {
        Self::new(endpoint, tls_config(endpoint)?)
    }

    /// Connections with a client certificate and its key, in PEM.
    fn certified(endpoint: &Endpoint, certificate: &[u8], key: &[u8]) -> Result<Self, ConnectError> {
        let key = trust::pem::private_key(key);
        let key = key.map_err(|error| ConnectError::Invalid("client-key", error.to_string()))?;
        let chain = parse_certificates("client-certificate", certificate)?;

        let mut tls = tls_config(endpoint)?;
        tls.client_auth_cert_resolver = trust::single_certificate(chain, key)?;
        Self::new(endpoint, tls)
    }

    fn new(endpoint: &Endpoint, tls: ClientConfig) -> Result<Self, ConnectError> {
        let is_plain = endpoint.verification == Verification::PlainHttp;
        let scheme = if is_plain { Scheme::HTTP } else { Scheme::HTTPS };
        let server = parse_server_url(&endpoint.server, &scheme)?;
        match &endpoint.tls_server_name {
            Some(name) => ServerName::try_from(name.as_str())
                .map_err(|error| ConnectError::Invalid("tls-server-name", error.to_string()))?,
            None => ServerName::try_from(server.host().unwrap_or_default().trim_matches(['[', ']']))
                .map_err(|_| ConnectError::Server(endpoint.server.clone()))?,
        };

        // The URL is not repeated: it may hold a password.
        let proxies = match (&endpoint.proxy_url, &endpoint.environment_proxy) {
            (Some(url), _) => Proxies::from_url(url).map_err(|_| {
                ConnectError::Invalid("proxy-url", "must be an http, https or socks5 URL".to_owned())
            })?,
            (None, Some(value)) => Proxies::from_variable(value)
                .map_err(|error| ConnectError::Invalid("proxy variable", error.to_string()))?,
            (None, None) => Proxies::default(),
        };

        let connector = Connector {
            proxies,
            tls: Arc::new(tls),
            protocols: if endpoint.is_http1_only { Protocols::Http1 } else { Protocols::PreferHttp2 },
            server_name: endpoint.tls_server_name.clone(),
            failover: endpoint.failover.clone(),
        };
        let http = Transport::new(connector, server.clone(), endpoint);
        Ok(Self { http, authority: server.authority().cloned(), component: endpoint.component })
    }

    fn send(&self, request: Request<Body>) -> ResponseFuture {
        let Self { http, authority, component } = self.clone();
        Box::pin(async move {
            let host = authority.as_ref().map_or("", Authority::as_str);
            let attempt = |request: Request<Body>| {
                let method = request.method().clone();
                let started = Instant::now();
                http.send(request).inspect(move |response| {
                    let status = response.as_ref().ok().map(Response::status);
                    if let Some(component) = component {
                        let code = status.as_ref().map(StatusCode::as_str);
                        component.record_request(host, method.as_str(), code, started.elapsed());
                    }
                })
            };

            // The deadline starts here, after a credential plugin has run, because that may wait for a person.
            let deadline = Deadline::of(&request);
            deadline.enforce(pin!(throttling::send_with_retries(request, attempt))).await
        })
    }

    /// A client on these connections that calls `authorization` for the header of each request.
    pub(crate) fn client<F>(&self, authorization: impl Fn() -> F + Send + Sync + 'static) -> kube::Client
    where
        F: Future<Output = kube::Result<HeaderValue>> + Send + 'static,
    {
        let sender = self.clone().authorized_by(authorization);
        client_from_fn(move |request| sender(request))
    }

    fn into_sender(self) -> Sender {
        Arc::new(move |request| self.send(request))
    }

    fn with_authorization(self, scheme: &str, token: &str) -> Result<Sender, ConnectError> {
        let header = HeaderValue::try_from(format!("{scheme} {token}").into_bytes());
        let mut header = header.map_err(|error| ConnectError::Invalid("token", error.to_string()))?;
        header.set_sensitive(true);
        Ok(self.authorized_by(move || std::future::ready(Ok(header.clone()))))
    }

    fn authorized_by<F>(self, authorization: impl Fn() -> F + Send + Sync + 'static) -> Sender
    where
        F: Future<Output = kube::Result<HeaderValue>> + Send + 'static,
    {
        Arc::new(move |mut request| {
            let pool = self.clone();
            let header = authorization();
            Box::pin(async move {
                let header = header.await?;
                request.headers_mut().insert(AUTHORIZATION, header);
                pool.send(request).await
            })
        })
    }
}

fn parse_server_url(server: &str, scheme: &Scheme) -> Result<Uri, ConnectError> {
    let valid = |uri: &Uri| uri.scheme() == Some(scheme) && uri.host().is_some();
    server.parse().ok().filter(valid).ok_or_else(|| ConnectError::Server(server.to_owned()))
}

fn parse_certificates(field: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    let found = crate::identity::read_bundle(field, pem);
    if found.is_empty() {
        return Err(ConnectError::Invalid(field, "no PEM certificate found".to_owned()));
    }
    Ok(found)
}

fn tls_config(endpoint: &Endpoint) -> Result<ClientConfig, ConnectError> {
    match endpoint.verification {
        Verification::Authority => verifying_tls_config(&endpoint.authority),
        Verification::AuthorityOrSystem => http_client::tls_config(&endpoint.authority)
            .map_err(|error| ConnectError::Invalid("certificate-authority", error.to_string())),
        Verification::Skipped => Ok(any_certificate()?),
        // Only a proxy can use it.
        Verification::PlainHttp => Ok(trust::client_config(http_client::system_roots())?),
    }
}

/// A TLS configuration that verifies servers against the CA bundle `authority`.
fn verifying_tls_config(authority: &[u8]) -> Result<ClientConfig, ConnectError> {
    let roots = trust::Roots::new(&parse_certificates("certificate-authority", authority)?)?;
    Ok(trust::client_config(roots)?)
}
