//! The small server of a component that is no server otherwise: `/healthz`, `/livez` and `/readyz` for everybody,
//! `/metrics` for whom the API server allows it: somebody with a bearer token that it knows, or with a certificate that counts
//! here, who has the right to get that path.
//!
//! Over TLS or, for what only listens on loopback, without. Nothing here decides whether a component is well: one that is
//! not ends, and answers no more.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use k8s_openapi::api::authentication::v1::UserInfo;
use k8s_openapi::api::authorization::v1::NonResourceAttributes;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::net::{TcpListener, TcpStream};

use tokio_rustls::TlsAcceptor;
use transport::accept::ConnectionLimit;

use crate::Context;
use crate::clients::{Client, Clients};
use crate::reload::Reloading;
use crate::reviews::{self, Wanted};

/// Connections at a time; more wait.
const MAX_CONNECTIONS: usize = 64;
/// How long a client may take to introduce itself, and for the head of a request.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long the API server may take to say who asks.
const REVIEW: Duration = Duration::from_secs(10);

/// Why there is no server.
#[derive(Debug, thiserror::Error)]
pub enum HealthError {
    /// The address cannot be listened at.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The certificate or the key cannot be used.
    #[error("the serving certificate: {0}")]
    Tls(String),
}

/// How a server is known, and how it knows others.
#[derive(Clone, Copy, Debug)]
pub struct Tls<'a> {
    /// Its certificate and those above it, in PEM.
    pub chain: &'a [u8],
    /// Its key, in PEM.
    pub key: &'a [u8],
    /// Whose certificates count.
    pub clients: &'a Clients,
}

impl Tls<'_> {
    /// Parses and validates the certificate and the key.
    ///
    /// # Errors
    /// They are invalid or do not belong together.
    pub fn build(self) -> Result<Secured, HealthError> {
        secured(self).map_err(HealthError::Tls)
    }
}

/// A validated TLS configuration.
#[derive(Clone)]
pub struct Secured {
    acceptor: TlsAcceptor,
    clients: Clients,
}

/// A server that listens already.
pub struct Server {
    listener: TcpListener,
    tls: Option<Reloading<Secured>>,
}

/// What `/metrics` says; without it there is no such path.
pub type Metrics = Arc<dyn Fn() -> String + Send + Sync>;

type Answer = Response<Full<Bytes>>;

impl Server {
    /// Listens at `address`.
    ///
    /// # Errors
    /// The address is taken.
    pub async fn bind(address: SocketAddr, tls: Option<Reloading<Secured>>) -> Result<Server, HealthError> {
        let listener =
            TcpListener::bind(address).await.map_err(|source| HealthError::Listen { address, source })?;
        Ok(Server { listener, tls })
    }

    /// Where it listens.
    ///
    /// # Errors
    /// What the system says.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the context's shutdown, in tasks of the context.
    pub fn start(self, context: &Context, metrics: Option<Metrics>) {
        let context = context.clone();
        context.tasks.clone().spawn(async move {
            let shutdown = context.shutdown.clone();
            shutdown.run_until_cancelled(self.serve(context, metrics)).await;
        });
    }

    async fn serve(self, context: Context, metrics: Option<Metrics>) {
        let limit = ConnectionLimit::new(MAX_CONNECTIONS);
        loop {
            let (stream, _, permit) = limit.accept(&self.listener).await;
            let tls = self.tls.as_ref().map(Reloading::get);
            let (serving, shutdown) =
                (connection(stream, tls, context.clone(), metrics.clone()), context.shutdown.clone());
            context.tasks.spawn(async move {
                shutdown.run_until_cancelled(serving).await;
                drop(permit);
            });
        }
    }
}

fn secured(tls: Tls<'_>) -> Result<Secured, String> {
    let chain = CertificateDer::pem_slice_iter(tls.chain)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?;
    let key = PrivateKeyDer::from_pem_slice(tls.key).map_err(|error| error.to_string())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(tls.clients.verifier())
        .with_single_cert(chain, key)
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Secured { acceptor: TlsAcceptor::from(Arc::new(config)), clients: tls.clients.clone() })
}

async fn connection(stream: TcpStream, tls: Option<Secured>, context: Context, metrics: Option<Metrics>) {
    let seconds = u64::try_from(context.clock.now().as_second()).unwrap_or(0);
    let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    let service = |asker: Client| {
        service_fn(move |request: Request<Incoming>| {
            let (asker, client, metrics) = (asker.clone(), context.client.clone(), metrics.clone());
            async move { Ok::<_, Infallible>(answer(&request, &asker, &client, metrics.as_ref()).await) }
        })
    };
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HANDSHAKE);
    let served = match tls {
        None => builder.serve_connection(TokioIo::new(stream), service(Client::Unknown)).await,
        Some(tls) => match tokio::time::timeout(HANDSHAKE, tls.acceptor.accept(stream)).await {
            Ok(Ok(stream)) => {
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let asker = tls.clients.of(chain, now);
                builder.serve_connection(TokioIo::new(stream), service(asker)).await
            }
            Ok(Err(error)) => return tracing::debug!(%error, "a client could not be understood"),
            Err(_) => return tracing::debug!("a client did not introduce itself in time"),
        },
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a connection ended badly");
    }
}

async fn answer<B>(
    request: &Request<B>,
    asker: &Client,
    client: &kube::Client,
    metrics: Option<&Metrics>,
) -> Answer {
    let known = match request.uri().path() {
        "/healthz" | "/livez" | "/readyz" => None,
        "/metrics" if metrics.is_some() => metrics,
        _ => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed\n");
    }
    let Some(metrics) = known else { return text(StatusCode::OK, "ok") };
    let known = asker.user(request.headers());
    match tokio::time::timeout(REVIEW, may_read_metrics(client, known, request.headers())).await {
        Ok(Ok(Allowed::Yes)) => text(StatusCode::OK, metrics()),
        Ok(Ok(Allowed::Unknown)) => text(StatusCode::UNAUTHORIZED, "Unauthorized\n"),
        Ok(Ok(Allowed::No(user))) => {
            text(StatusCode::FORBIDDEN, format!("Forbidden (user={user}, verb=get, path=/metrics)\n"))
        }
        Ok(Err(error)) => {
            tracing::warn!(%error, "the API server could not be asked who may read metrics");
            text(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error\n")
        }
        Err(_) => text(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error\n"),
    }
}

enum Allowed {
    Yes,
    No(String),
    Unknown,
}

/// Asks the API server whether somebody may get `/metrics`: who is known already, or whoever's token it says it is.
async fn may_read_metrics(
    client: &kube::Client,
    known: Option<UserInfo>,
    headers: &HeaderMap,
) -> kube::Result<Allowed> {
    let header = headers.get(http::header::AUTHORIZATION).and_then(|header| header.to_str().ok());
    let user = match (known, header.and_then(|header| header.strip_prefix("Bearer "))) {
        (Some(user), _) => Some(user),
        (None, Some(token)) => reviews::whose(client, token).await?,
        (None, None) => None,
    };
    let Some(user) = user else { return Ok(Allowed::Unknown) };
    let wanted = NonResourceAttributes { path: Some("/metrics".to_owned()), verb: Some("get".to_owned()) };
    let allowed = reviews::may(client, &user, Wanted::Path(wanted)).await?;
    Ok(if allowed { Allowed::Yes } else { Allowed::No(user.username.unwrap_or_default()) })
}

fn text(status: StatusCode, words: impl Into<Bytes>) -> Answer {
    let mut response = Response::new(Full::new(words.into()));
    *response.status_mut() = status;
    let plain = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}
