//! A component's health and metrics server. `/healthz`, `/livez` and `/readyz` are public by default. `/metrics` needs a bearer
//! token or a client certificate, and is authorized by a SubjectAccessReview.
//!
//! TLS is optional, for loopback listeners. The only health check is `ping`: an unhealthy component exits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use http_connection::Handler;
use instrumentation::{Component, POD_RESOURCES};
use k8s_openapi::api::authentication::v1::UserInfo;
use k8s_openapi::api::authorization::v1::NonResourceAttributes;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use transport::fair::FairConnectionLimit;
use transport::reservation::Listener;
use transport::stream::Stream;
use transport::tls::TlsOptions;
use trust::ClientChain;

use crate::Context;
use crate::reload::Reloading;
use crate::serving::clients::ClientAuthenticator;
use crate::serving::reviews::{self, RequestAttributes};

/// Beyond this, the address with the most connections loses its oldest.
const MAX_CONNECTIONS: usize = 64;
/// Timeout of the TLS handshake, and of reading a request's headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the TokenReview and the SubjectAccessReview together.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the server could not start.
#[derive(Debug, thiserror::Error)]
pub enum HealthError {
    /// Binding the address failed.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The certificate or the key is invalid.
    #[error("invalid serving certificate: {0}")]
    Tls(String),
}

/// The server's TLS settings.
#[derive(Clone, Copy, Debug)]
pub struct Tls<'a> {
    /// The certificate chain, in PEM.
    pub chain: &'a [u8],
    /// The private key, in PEM.
    pub key: &'a [u8],
    /// The client CAs.
    pub clients: &'a ClientAuthenticator,
}

impl Tls<'_> {
    /// Parses the certificate and the key, and checks that they match.
    pub fn build(self) -> Result<ServingTls, HealthError> {
        self.build_with(&TlsOptions::default(), false)
    }

    /// Like [`Tls::build`], with a choice of TLS versions, cipher suites and HTTP versions.
    pub fn build_with(self, options: &TlsOptions, only_http1: bool) -> Result<ServingTls, HealthError> {
        build_serving_tls(self, options, only_http1).map_err(|error| HealthError::Tls(error.to_string()))
    }
}

/// A validated TLS configuration.
#[derive(Clone)]
pub struct ServingTls {
    acceptor: TlsAcceptor,
    clients: ClientAuthenticator,
}

/// A server whose address is bound.
pub struct Server {
    listener: Listener,
    tls: Option<Reloading<ServingTls>>,
    public_paths: Vec<String>,
    component: Option<Component>,
}

/// The endpoints that a server serves, and which of them need no authorization.
struct Routes {
    metrics: Option<Metrics>,
    public_paths: Vec<String>,
    component: Option<Component>,
}

impl Routes {
    /// The function that renders the response to `path`, if the path is served.
    fn find(&self, path: &str) -> Option<Metrics> {
        let component = self.component;
        if let Some(endpoint) = HEALTH_PATHS.into_iter().find(|known| *known == path) {
            return Some(Arc::new(move || {
                record_ping(component, endpoint);
                "ok".to_owned()
            }));
        }

        match (path, component) {
            ("/metrics", _) => self.metrics.clone(),
            ("/metrics/slis", Some(component)) if self.metrics.is_some() => Some(Arc::new(move || {
                record_ping(Some(component), "healthz");
                component.slis_page().text()
            })),
            ("/metrics/resources", Some(Component::Scheduler)) => {
                Some(Arc::new(|| POD_RESOURCES.page_without_process().text()))
            }
            _ => None,
        }
    }

    fn is_public(&self, path: &str) -> bool {
        self.public_paths.iter().any(|public| match public.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => public == path,
        })
    }
}

fn record_ping(component: Option<Component>, endpoint: &str) {
    if let Some(component) = component {
        component.record_health_check(endpoint.trim_start_matches('/'), "ping", true);
    }
}

pub(crate) const HEALTH_PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// Renders `/metrics`. Without it the path is not served.
pub type Metrics = Arc<dyn Fn() -> String + Send + Sync>;

type TextResponse = Response<Full<Bytes>>;

impl Server {
    /// Binds the address.
    pub async fn bind(
        address: SocketAddr,
        tls: Option<Reloading<ServingTls>>,
    ) -> Result<Server, HealthError> {
        let listener = transport::reservation::bind(address)
            .await
            .map_err(|source| HealthError::Listen { address, source })?;
        Ok(Server { listener, tls, public_paths: HEALTH_PATHS.map(str::to_owned).into(), component: None })
    }

    /// Records health checks as those of `component`, and serves its further pages of metrics beside `/metrics`.
    #[must_use]
    pub fn with_component(self, component: Component) -> Server {
        Server { component: Some(component), ..self }
    }

    /// Replaces the paths that need no authorization. One that ends in `*` is a prefix.
    #[must_use]
    pub fn with_public_paths(self, public_paths: Vec<String>) -> Server {
        Server { public_paths, ..self }
    }

    /// The bound address.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the context's shutdown, in tasks of the context.
    pub fn start(self, context: &Context, metrics: Option<Metrics>) {
        let context = context.clone();
        context.tasks.clone().spawn_boxed(async move {
            let shutdown = context.shutdown.clone();
            shutdown.run_until_cancelled(self.serve(context, metrics)).await;
        });
    }

    async fn serve(self, context: Context, metrics: Option<Metrics>) {
        let routes = Arc::new(Routes { metrics, public_paths: self.public_paths, component: self.component });
        let limit = FairConnectionLimit::new(MAX_CONNECTIONS);
        loop {
            let (stream, _, slot) = limit.accept(&self.listener).await;
            let serving = serve_connection(stream, self.tls.clone(), context.clone(), routes.clone());
            let shutdown = context.shutdown.clone();
            context.tasks.spawn_isolated(shutdown.run_until_cancelled_owned(slot.run(serving)));
        }
    }
}

fn build_serving_tls(tls: Tls<'_>, options: &TlsOptions, only_http1: bool) -> Result<ServingTls> {
    let chain = crate::identity::read_bundle("the serving certificate", tls.chain);
    let key = trust::pem::private_key(tls.key)?;
    let mut config = options
        .builder()?
        .with_client_cert_verifier(tls.clients.verifier())
        .with_cert_resolver(trust::single_certificate(chain, key)?);

    config.ignore_client_order = trust::prefers_chacha20();
    config.alpn_protocols =
        if only_http1 { vec![b"http/1.1".to_vec()] } else { vec![b"h2".to_vec(), b"http/1.1".to_vec()] };
    Ok(ServingTls { acceptor: TlsAcceptor::from(Arc::new(config)), clients: tls.clients.clone() })
}

async fn serve_connection(
    stream: TcpStream,
    tls: Option<Reloading<ServingTls>>,
    context: Context,
    routes: Arc<Routes>,
) {
    let (stream, chain): (Stream, Option<ClientChain>) = match tls.as_ref().map(Reloading::get) {
        None => (Box::new(stream), None),
        Some(tls) => match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.acceptor.accept(stream)).await {
            Ok(Ok(stream)) => {
                let chain = ClientChain::new(stream.get_ref().1.peer_certificates());
                (Box::new(stream), chain)
            }
            Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => return tracing::debug!("TLS handshake timed out"),
        },
    };

    let handler: Handler = Box::new(move |request| {
        let clients = tls.as_ref().map(|tls| tls.get().clients).unwrap_or_default();
        let certificate_user = clients.authenticate(chain.as_ref(), request.headers(), context.clock.now());
        let client = context.client.clone();
        let routes = routes.clone();
        Box::pin(async move {
            let response = respond(&request, certificate_user, &client, &routes).await;
            response.map(|text| text.map_err(|never| match never {}).boxed_unsync())
        })
    });
    http_connection::serve(stream, HANDSHAKE_TIMEOUT, handler).await;
}

async fn respond<B>(
    request: &Request<B>,
    certificate_user: Option<UserInfo>,
    client: &kube::Client,
    routes: &Routes,
) -> TextResponse {
    let path = request.uri().path();
    let Some(render) = routes.find(path) else {
        return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed\n");
    }
    if routes.is_public(path) {
        return page_response(path, render());
    }

    let authorizing = authorize_get(client, path, certificate_user, request.headers());
    match tokio::time::timeout(REVIEW_TIMEOUT, authorizing).await {
        Ok(Ok(Decision::Allowed)) => page_response(path, render()),
        Ok(Ok(Decision::Unauthenticated)) => text_response(StatusCode::UNAUTHORIZED, "Unauthorized\n"),
        Ok(Ok(Decision::Forbidden { user })) => {
            text_response(StatusCode::FORBIDDEN, format!("Forbidden (user={user}, verb=get, path={path})\n"))
        }
        Ok(Err(error)) => {
            tracing::warn!(%error, "failed to authorize a metrics request");
            text_response(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error\n")
        }
        Err(_) => text_response(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error\n"),
    }
}

enum Decision {
    Allowed,
    Forbidden { user: String },
    Unauthenticated,
}

/// Authorizes a GET of `path` for the user of the client certificate, or else of the bearer token.
async fn authorize_get(
    client: &kube::Client,
    path: &str,
    certificate_user: Option<UserInfo>,
    headers: &HeaderMap,
) -> kube::Result<Decision> {
    let user = match (certificate_user, bearer_token(headers)) {
        (Some(user), _) => Some(user),
        (None, Some(token)) => reviews::authenticate_token(client, token).await?,
        (None, None) => None,
    };
    let Some(user) = user else { return Ok(Decision::Unauthenticated) };

    let attributes = NonResourceAttributes { path: Some(path.to_owned()), verb: Some("get".to_owned()) };
    if reviews::is_authorized(client, &user, RequestAttributes::Path(attributes)).await? {
        Ok(Decision::Allowed)
    } else {
        Ok(Decision::Forbidden { user: user.username.unwrap_or_default() })
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    api_machinery::go_text::bearer_token(headers.get(http::header::AUTHORIZATION)?.to_str().ok()?)
}

fn page_response(path: &str, page: String) -> TextResponse {
    let mut response = text_response(StatusCode::OK, page);
    if path.starts_with("/metrics") {
        let format = http::HeaderValue::from_static(instrumentation::CONTENT_TYPE);
        response.headers_mut().insert(http::header::CONTENT_TYPE, format);
    }
    response
}

fn text_response(status: StatusCode, body: impl Into<Bytes>) -> TextResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let plain = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}
