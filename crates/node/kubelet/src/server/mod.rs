//! The kubelet's HTTPS server: logs, streams, statistics, pods and health. Unauthenticated requests get 401, and
//! unauthorized ones 403. There is no read-only port.
//!
//! It reads pods through the worker registry, and changes no pod.

pub(crate) mod access;
mod idle;
mod kubelet_metrics;
mod last_day;
pub(crate) mod local;
mod log_query;
mod pages;
mod sockets;
pub(crate) mod streams;
mod volume_sessions;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_client::clients::ClientAuthenticator;
use api_client::informer::Informer;
use api_client::reload::Reloading;
use api_client::{Context, ObjectKey};
use bytes::Bytes;
use futures::stream;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody};
use http_connection::{Body, Handler};
use hyper::body::{Frame, Incoming};
use k8s_openapi::api::authentication::v1::UserInfo;
use k8s_openapi::api::core::v1::Pod;
use local_volumes::local_path::DeletedVolumes;
use offload::{Mutex, PathExt};
use percent_encoding::percent_decode_str;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_rustls::TlsAcceptor;
use traces::{Span, TraceContext, Tracer};
use transport::fair::{ConnectionHandle, FairConnectionLimit};
use transport::reservation::Listener;
use transport::sever::{Severable, Severer};
use transport::tls::TlsOptions;
use trust::ClientChain;

use self::access::{Authorizer, Permission};
use self::pages::Page;
use crate::config::{EnabledEndpoints, ServerTls};
use crate::containers::probes::ProbeCounts;
use crate::containers::runtime_manager::UserNamespaceCounts;
use crate::node::eviction::EvictionCounts;
use crate::node::stats::Stats;
use crate::rules::lifecycle::reported_status;
use crate::rules::pod::{find_container, is_mirror, is_terminal};
use crate::shared::log_reader::{self, LogFile, LogOptions, LogSource};
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::WorkerRegistry;
use crate::volumes::sessions::{NodeVolumes, SESSION_PATH, SessionHandler};

/// The limit on open connections. An API server opens one for each log that is followed.
const MAX_CONNECTIONS: usize = 4096;
/// The limit on those without an authorized request, which give way to new ones.
const MAX_UNAUTHENTICATED: usize = 1024;
/// The timeout of the TLS handshake and of request headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure to start the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The address cannot be bound.
    #[error("failed to listen on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The certificates or the key cannot be used.
    #[error("invalid kubelet TLS configuration: {0}")]
    Tls(anyhow::Error),
}

#[derive(Clone)]
pub(crate) struct ServerState {
    pub context: Context,
    pub pods: Informer<Pod>,
    pub workers: WorkerRegistry,
    pub access: Arc<Authorizer>,
    pub endpoints: EnabledEndpoints,
    pub runtime: Arc<dyn Runtime>,
    pub streams: Arc<Semaphore>,
    pub stream_idle_timeout: Option<Duration>,
    pub stats: Arc<Stats>,
    pub last_day: Arc<crate::node::last_day::LastDay>,
    /// The time of the last node status computation.
    pub last_status_time: watch::Receiver<tokio::time::Instant>,
    pub tracer: Option<Arc<Tracer>>,
    pub probe_counts: ProbeCounts,
    pub evictions: EvictionCounts,
    pub user_namespaced: UserNamespaceCounts,
    pub version: String,
    /// The configuration as `/configz` shows it.
    pub config: Arc<serde_json::Value>,
    pub deleted_volumes: Arc<DeletedVolumes>,
    /// `None` in a kubelet that runs alone.
    pub volume_sessions: Option<(Arc<dyn SessionHandler>, NodeVolumes)>,
}

impl ServerState {
    /// The API's pods, and the static pods that have no mirror pod. Those matter most when they are what serves the API.
    fn all_pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.list();
        let mut unmirrored = self.workers.active_pods();
        unmirrored.retain(|pod| is_mirror(pod) && self.pods.get(&ObjectKey::of(pod.as_ref())).is_none());
        pods.extend(unmirrored);
        pods
    }

    fn find_pod(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let key = ObjectKey::new(namespace, name);
        self.pods
            .get(&key)
            .or_else(|| self.all_pods().into_iter().find(|pod| ObjectKey::of(pod.as_ref()) == key))
    }
}

/// The TLS configuration, with the client CAs that each request is checked against.
#[derive(Clone)]
pub(crate) struct Acceptor {
    tls: TlsAcceptor,
    clients: ClientAuthenticator,
}

/// A server that has its port, and accepts no connections yet.
pub(crate) struct BoundServer {
    pub listener: Listener,
    pub acceptor: Reloading<Acceptor>,
    /// Common names of the clients that are always authorized.
    pub trusted_clients: Vec<String>,
}

/// Loads the TLS configuration and binds, so that errors are reported at start.
pub(crate) async fn bind(
    address: SocketAddr,
    tls: &ServerTls,
    further_client_ca: Option<PathBuf>,
    options: &TlsOptions,
) -> Result<BoundServer, ServerError> {
    let acceptor =
        reloading_acceptor(tls.clone(), further_client_ca, options.clone()).map_err(ServerError::Tls)?;
    let listener = transport::reservation::bind(address)
        .await
        .map_err(|source| ServerError::Listen { address, source })?;
    Ok(BoundServer { listener, acceptor, trusted_clients: tls.clients.clone() })
}

fn reloading_acceptor(
    tls: ServerTls,
    further_client_ca: Option<PathBuf>,
    options: TlsOptions,
) -> anyhow::Result<Reloading<Acceptor>> {
    let own_file = tls.client_ca_file.clone().filter(|path| path.is_regular_file());
    let fixed = if own_file.is_some() { Vec::new() } else { tls.client_ca.clone() };
    let paths = Vec::from_iter(own_file.into_iter().chain(further_client_ca));
    if paths.is_empty() {
        return build_acceptor(&tls, &options).map(Reloading::fixed);
    }

    Reloading::from_files(paths.clone(), move || {
        let mut client_ca = fixed.clone();
        for path in &paths {
            client_ca.push(b'\n');
            client_ca
                .extend(offload::fs::read(path).map_err(|error| anyhow!("{}: {error}", path.display()))?);
        }
        build_acceptor(&ServerTls { client_ca, ..tls.clone() }, &options)
    })
}

fn build_acceptor(tls: &ServerTls, options: &TlsOptions) -> anyhow::Result<Acceptor> {
    let clients = ClientAuthenticator::new(Some(&tls.client_ca), None)?;
    let mut config = options
        .builder()?
        .with_client_cert_verifier(clients.verifier())
        .with_cert_resolver(tls.identity.clone());
    config.ignore_client_order = trust::prefers_chacha20();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Acceptor { tls: TlsAcceptor::from(Arc::new(config)), clients })
}

pub(crate) async fn serve(listener: Listener, acceptor: Reloading<Acceptor>, server: ServerState) {
    let limit = FairConnectionLimit::with_unauthenticated(MAX_CONNECTIONS, MAX_UNAUTHENTICATED);
    loop {
        let (stream, _, slot) = limit.accept(&listener).await;
        let serving = serve_connection(stream, acceptor.clone(), server.clone(), slot.handle());
        let Context { tasks, shutdown, .. } = &server.context;
        tasks.spawn_isolated(shutdown.clone().run_until_cancelled_owned(slot.run(serving)));
    }
}

/// What the requests of a connection share.
struct Connection {
    handle: ConnectionHandle,
    /// Taken by the first authorized request with a certificate that can be revoked.
    unsupervised: Mutex<Option<Severer>>,
}

impl Connection {
    fn supervise(&self, server: &ServerState, user: &UserInfo, permission: Permission) {
        let Some(severer) = self.unsupervised.lock().take() else { return };
        let (access, user) = (server.access.clone(), user.clone());
        let supervising = async move { access.supervise(&user, permission, &severer).await };

        let Context { tasks, shutdown, .. } = &server.context;
        tasks.spawn_isolated(shutdown.clone().run_until_cancelled_owned(supervising));
    }
}

async fn serve_connection(
    stream: TcpStream,
    acceptor: Reloading<Acceptor>,
    server: ServerState,
    handle: ConnectionHandle,
) {
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.get().tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => return tracing::debug!("TLS handshake timed out"),
    };

    let (_, session) = stream.get_ref();
    let chain = ClientChain::new(session.peer_certificates());
    let (stream, severer) = Severable::new(stream);
    let connection = Arc::new(Connection { handle, unsupervised: Mutex::new(Some(severer)) });
    let handler: Handler = Box::new(move |request| {
        let server = server.clone();
        let client = acceptor.get().clients.authenticate(
            chain.as_ref(),
            request.headers(),
            server.context.clock.now(),
        );
        let connection = connection.clone();
        Box::pin(async move { handle_request(&server, client.as_ref(), &connection, request).await })
    });
    http_connection::serve(Box::new(stream), HANDSHAKE_TIMEOUT, handler).await;
}

fn text_response(status: StatusCode, message: impl Into<String>) -> Response<Body> {
    let mut message = message.into();
    if status != StatusCode::OK {
        message.push('\n');
    }

    let body = Full::new(Bytes::from(message)).map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let plain = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}

/// Handles one request. `client` is the subject of the connection's certificate.
async fn handle_request(
    server: &ServerState,
    client: Option<&UserInfo>,
    connection: &Connection,
    request: Request<Incoming>,
) -> Response<Body> {
    let segments = request.uri().path().trim_matches('/').split('/');
    let decoded: Vec<_> =
        segments.map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned()).collect();
    let path: Vec<_> = decoded.iter().map(String::as_str).collect();

    if let Err((status, message)) =
        server.access.check(client, request.headers(), request.method(), &path).await
    {
        return text_response(status, message);
    }
    connection.handle.authenticate(client.and_then(|user| user.username.as_deref()).unwrap_or_default());
    if let Some(user) = client.filter(|user| server.access.is_revocable(user)) {
        connection.supervise(server, user, Permission::of(request.method(), &path));
    }

    let span = sample_request(server, &request);
    let response = traces::with_current(span.clone(), route_request(server, &path, request)).await;
    if let Some(span) = span {
        span.set_number("http.response.status_code", response.status().as_u16().into());
    }
    response
}

/// The span of an authorized request, up to the headers of its response.
fn sample_request(server: &ServerState, request: &Request<Incoming>) -> Option<Arc<Span>> {
    let tracer = server.tracer.as_ref()?;
    let parent =
        request.headers().get("traceparent").and_then(|header| TraceContext::parse(header.to_str().ok()?));
    let span = tracer.sample(parent, true, server.context.clock.now())?;

    let path = request.uri().path();
    span.set_name(&format!("{} /{}", request.method(), path.split('/').nth(1).unwrap_or_default()));
    span.set_text("url.path", path);
    Some(Arc::new(span))
}

async fn route_request(server: &ServerState, path: &[&str], request: Request<Incoming>) -> Response<Body> {
    if let Some(message) = server.endpoints.disabled_message(path) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, message);
    }
    if path == [SESSION_PATH]
        && let Some(sessions) = server.volume_sessions.clone()
    {
        return volume_sessions::serve(server, sessions, request);
    }
    if let Some(target) = streams::StreamTarget::of(path) {
        return streams::serve(server, target, request).await;
    }

    let query = request.uri().query().unwrap_or_default();
    if path == [last_day::PATH] {
        return last_day::serve(server, request.method(), query).await;
    }
    let Some(page) = Page::of(path) else {
        return text_response(StatusCode::NOT_FOUND, "404 page not found");
    };
    if request.method() != Method::GET {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }

    let response = pages::serve(server, &page, query).await;
    response.unwrap_or_else(|(status, message)| text_response(status, message))
}

type ErrorResponse = (StatusCode, String);

async fn serve_container_log(
    server: &ServerState,
    namespace: &str,
    pod_name: &str,
    container: &str,
    query: &str,
) -> Result<Response<Body>, ErrorResponse> {
    let bad_request = |error: anyhow::Error| (StatusCode::BAD_REQUEST, error.to_string());
    let options = LogOptions::parse(query, server.context.clock.now()).map_err(bad_request)?;

    let Some(pod) = server.find_pod(namespace, pod_name) else {
        return Err((StatusCode::NOT_FOUND, format!("pod {pod_name:?} does not exist")));
    };
    if find_container(&pod, container).is_none() {
        return Err((
            StatusCode::NOT_FOUND,
            format!("container {container:?} not found in pod {pod_name:?}"),
        ));
    }
    let (path, log_source) = find_log(server, &pod, container, options.previous).map_err(bad_request)?;
    // Before the status is sent: after it, a failure can only abort the response.
    let log =
        LogFile::open(&path, &options).await.map_err(|error| unreadable_log(&path, container, &error))?;

    let (sender, receiver) = mpsc::channel::<io::Result<Bytes>>(4);
    let shutdown = server.context.shutdown.clone();
    server.context.tasks.spawn_isolated(async move {
        let sending = log_reader::send(log, &options, log_source, &sender);
        if let Some(Err(error)) = shutdown.run_until_cancelled(sending).await {
            tracing::warn!(%error, log = %path.display(), "failed to read a container log");
            let message = format!("failed to read the log: {error}");
            // Abort the response, so that the client does not take it for complete.
            if sender.send(Err(io::Error::other(message))).await.is_err() {
                tracing::debug!(%error, "failed to read a container log after the client disconnected");
            }
        }
    });

    let frames = stream::unfold(receiver, |mut receiver| async move {
        let part = receiver.recv().await?;
        Some((part.map(Frame::data), receiver))
    });
    let mut response = text_response(StatusCode::OK, "");
    *response.body_mut() = BodyExt::boxed_unsync(StreamBody::new(frames));
    Ok(response)
}

fn unreadable_log(path: &Path, container: &str, error: &io::Error) -> ErrorResponse {
    let path = path.display();
    // Not 404, which clients take to mean that the pod is gone.
    if error.kind() == io::ErrorKind::NotFound {
        let message =
            format!("the log of container {container:?} is gone from the node: {path}: no such file");
        return (StatusCode::BAD_REQUEST, message);
    }
    (
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("failed to open the log of container {container:?} at {path}: {error}"),
    )
}

fn find_log(
    server: &ServerState,
    pod: &Pod,
    container: &str,
    previous: bool,
) -> anyhow::Result<(PathBuf, LogSource)> {
    let name = crate::rules::pod::name(pod);
    let observed = server.workers.observed(pod).ok_or_else(|| no_instance_error(pod, container))?;
    let runtime_pod = observed.borrow().clone();

    let instance = if previous {
        // For a container that is waiting to restart, the exited instance is the previous one.
        let last_terminated = last_terminated_id(pod, container)
            .and_then(|id| runtime_pod.containers.iter().find(|instance| id.ends_with(&instance.id)));
        match last_terminated.or_else(|| runtime_pod.instances_of(container).nth(1)) {
            Some(instance) => instance,
            None => bail!("previous terminated container {container:?} in pod {name:?} not found"),
        }
    } else {
        runtime_pod.newest_instance(container).ok_or_else(|| no_instance_error(pod, container))?
    };

    if instance.log_path.is_empty() {
        bail!("failed to get log path for container {container:?} in pod {name:?}");
    }
    Ok((PathBuf::from(&instance.log_path), LogSource { id: instance.id.clone(), observed }))
}

/// Why a container has no log, with the messages of upstream's `validateContainerLogStatus`.
fn no_instance_error(pod: &Pod, container: &str) -> anyhow::Error {
    let name = crate::rules::pod::name(pod);
    // The containers of a finished pod may have been removed, or never created.
    if is_terminal(pod) {
        return anyhow!("container {container:?} in pod {name:?} is terminated");
    }

    let reason = waiting_reason(pod, container);
    let message = match reason.as_deref().unwrap_or("ContainerCreating") {
        "ErrImagePull" => "image can't be pulled",
        "ImagePullBackOff" => "trying and failing to pull image",
        other => other,
    };
    anyhow!("container {container:?} in pod {name:?} is waiting to start: {message}")
}

fn waiting_reason(pod: &Pod, container: &str) -> Option<String> {
    reported_status(pod, container)?.state.as_ref()?.waiting.as_ref()?.reason.clone()
}

fn last_terminated_id(pod: &Pod, container: &str) -> Option<String> {
    reported_status(pod, container)?.last_state.as_ref()?.terminated.as_ref()?.container_id.clone()
}
