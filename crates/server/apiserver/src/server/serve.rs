//! The listener: one port for HTTP/1.1 and HTTP/2 over TLS, in front of [`ApiServer::handle`].
//!
//! Everything that an unauthenticated client can consume is bounded: connections, the time for the handshake and the
//! headers, and the streams and resets of a connection.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_connection::{MAX_HEADER_BYTES, MAX_HEADERS};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::{http1, http2};
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use pki::access::Standing;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::cork::Corked;
use transport::fair::{ConnectionHandle, FairConnectionLimit, raise_open_file_limit};
use transport::reservation::Listener;
use transport::sever::{Severable, Severer};
use transport::tcp;

use crate::auth::authn::{EndedCertificate, PeerCertificate};
use crate::auth::tls::{CurrentTls, Peer, Tls, TlsError};
use crate::limits::handshakes::HandshakeQueue;
use crate::limits::unread_body;
use crate::server::ApiServer;
use crate::server::config::{Config, Serving};
use crate::types::{Body, BoxError, LocalConnection, PeerAddress};

/// Connections on which no request has authenticated yet, besides one for each node that exists at start.
const MAX_UNAUTHENTICATED: usize = 1024;
/// The open files that connections leave for the store and for outgoing connections, unless that is over a quarter.
const RESERVED_FILES: u64 = 4096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the headers of an HTTP/1 request, which is also the idle timeout of such a connection. Go's clients reuse
/// a connection for 90 s, and do not repeat a write that meets its closing.
const HEADER_TIMEOUT: Duration = Duration::from_secs(90);
/// With the silence before the ping, as long as client-go takes to give up on a server.
const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// Concurrent requests on one HTTP/2 connection, including watches.
const MAX_STREAMS: u32 = 250;
/// Streams that a client may open and reset before the server has accepted them.
const MAX_PENDING_RESETS: usize = 20;
/// Streams that the server may reset because of a client's protocol errors.
const MAX_ERROR_RESETS: usize = 128;
/// The buffer of one stream in either direction.
const STREAM_WINDOW: u32 = 256 << 10;
/// The flow control window of a connection.
const CONNECTION_WINDOW: u32 = 1 << 20;
/// The share of the memory limit for each connection, whose buffers no budget counts.
const CONNECTION_BYTES: u64 = 256 << 10;
/// How long requests may continue after shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves connections until `shutdown`. Then it stops accepting, closes watches, and drains other requests for a
/// limited time.
pub async fn listen(server: Arc<ApiServer>, listener: Listener, tls: Tls, shutdown: CancellationToken) {
    listen_reloading(server, listener, move || tls.clone(), shutdown).await;
}

/// Like [`listen`], but calls `tls` for every connection and request, so that certificates can be replaced while it runs.
pub async fn listen_reloading(
    server: Arc<ApiServer>,
    listener: Listener,
    tls: impl Fn() -> Tls + Send + Sync + 'static,
    shutdown: CancellationToken,
) {
    let limit = connection_limit(server.config(), server.node_count());
    let current_tls: CurrentTls = Arc::new(tls);
    let handshakes = HandshakeQueue::new();
    let mut connections = JoinSet::new();
    let mut stopping = pin!(wait_for_shutdown(&server, shutdown));
    // Not the caller's token: connections keep serving during the shutdown delay.
    let shutdown = CancellationToken::new();
    let mut restricted = None;

    loop {
        let (stream, address, slot) = tokio::select! {
            biased;
            () = &mut stopping => break,
            accepted = limit.accept(&listener) => accepted,
        };
        while connections.try_join_next().is_some() {}

        let tls = match apply_tls_settings(&server.config().serving, current_tls(), &mut restricted) {
            Ok(tls) => tls,
            Err(error) => {
                tracing::error!(%error, "failed to apply the TLS settings");
                continue;
            }
        };
        let connection = Connection {
            server: server.clone(),
            tls,
            current_tls: current_tls.clone(),
            handshakes: handshakes.clone(),
            address,
            streams: server.tasks().clone(),
            shutdown: shutdown.clone(),
            handle: slot.handle(),
        };
        connections.spawn(slot.run(connection.serve(stream)));
    }

    shutdown.cancel();
    drop(listener);
    server.end_watches();
    drain_connections(connections).await;
}

async fn drain_connections(mut connections: JoinSet<Option<()>>) {
    let drained =
        tokio::time::timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
    if drained.is_err() {
        tracing::warn!(
            connections = connections.len(),
            "closing connections whose requests did not finish within the shutdown timeout"
        );
        connections.shutdown().await;
    }
}

/// Limits connections to what the process can keep open. After a restart, all `nodes` are in their handshakes at once.
fn connection_limit(config: &Config, nodes: usize) -> FairConnectionLimit {
    let affordable = usize::try_from(config.memory_limit / CONNECTION_BYTES).unwrap_or(usize::MAX);
    let wanted = config.max_connections.min(affordable);
    let files = raise_open_file_limit(wanted as u64 + RESERVED_FILES);
    let total = wanted.min((files - RESERVED_FILES.min(files / 4)) as usize);

    if total < wanted.min(2 * MAX_UNAUTHENTICATED) {
        tracing::warn!(
            files,
            connections = total,
            "the limit on open files allows few connections; raise it"
        );
    }
    FairConnectionLimit::with_unauthenticated(total, (total / 2).clamp(2, MAX_UNAUTHENTICATED + nodes))
}

/// Returns when the listener has to close.
async fn wait_for_shutdown(server: &ApiServer, shutdown: CancellationToken) {
    shutdown.cancelled().await;
    let delay = server.config().serving.shutdown_delay;
    if !delay.is_zero() {
        server.stop_being_ready();
        tokio::time::sleep(delay).await;
    }
}

/// Applies the TLS settings to the current certificates. `last` keeps the result, and so its sessions, until they change.
fn apply_tls_settings(
    serving: &Serving,
    current: Tls,
    last: &mut Option<(Tls, Tls)>,
) -> Result<Tls, TlsError> {
    if let Some((source, result)) = last
        && Arc::ptr_eq(&source.config, &current.config)
    {
        return Ok(result.clone());
    }

    let result = current.restricted(&serving.tls, serving.only_http1)?;
    *last = Some((current, result.clone()));
    Ok(result)
}

struct Connection {
    server: Arc<ApiServer>,
    /// The configuration of the handshake.
    tls: Tls,
    current_tls: CurrentTls,
    handshakes: HandshakeQueue,
    address: SocketAddr,
    streams: TaskTracker,
    shutdown: CancellationToken,
    handle: ConnectionHandle,
}

impl Connection {
    async fn serve(self, stream: TcpStream) {
        let address = self.address;
        if let Err(error) = tcp::configure_accepted(&stream) {
            tracing::debug!(%error, %address, "failed to set the options of a connection");
        }
        let local = stream.local_addr().is_ok_and(|own| own.ip() == address.ip() || own.ip().is_loopback());

        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream));
        let stream = match self.shutdown.run_until_cancelled(handshake).await {
            None => return,
            Some(Ok(Ok(stream))) => stream,
            Some(Ok(Err(error))) => return tracing::debug!(%error, %address, "TLS handshake failed"),
            Some(Err(_)) => return tracing::debug!(%address, "TLS handshake timed out"),
        };

        let client = Peer::of(&stream, self.current_tls.clone(), self.server.clock().now());
        let http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        let account = self.server.connection_account();
        let mut peer = http::Extensions::new();
        peer.insert(PeerAddress(address));
        peer.insert(account.clone());
        if local {
            peer.insert(LocalConnection);
        }

        let (stream, severer) = Severable::new(stream);
        let mut ended = None;
        if let Some(client) = &client {
            match Box::pin(self.admit(client, severer)).await {
                Ok(standing) => ended = EndedCertificate::of(standing),
                // A 401 would tell a node that it was deleted, which is not certain.
                Err(error) => {
                    return tracing::debug!(%error, %address, "cannot tell whether a certificate is revoked");
                }
            }
            // Only HTTP/1 has upgrades.
            if !http2 {
                peer.insert(client.trust_check());
            }
        }

        let handler =
            Handler { server: self.server.clone(), peer, client, ended, connection: self.handle.clone() };
        let shutdown = self.shutdown.clone();
        if http2 {
            let connection = self.http2().serve_connection(TokioIo::new(Corked::new(stream)), handler);
            let serving =
                pin!(drive_connection(connection, http2::Connection::graceful_shutdown, shutdown, address));
            account.evicted.run_until_cancelled(serving).await;
        } else {
            let connection = http1().serve_connection(TokioIo::new(stream), handler).with_upgrades();
            let serving = pin!(drive_connection(
                connection,
                http1::UpgradeableConnection::graceful_shutdown,
                shutdown,
                address
            ));
            account.evicted.run_until_cancelled(serving).await;
        }
    }

    /// Finds the standing of the client's certificate. If it is trusted and valid, the connection counts against its user's share.
    async fn admit(&self, client: &Peer, severer: Severer) -> anyhow::Result<Standing> {
        let Some(certificate) = client.certificate() else { return Ok(Standing::Valid) };
        let access = self.server.access();
        let now = self.server.clock().now();
        let mut proofs = http::Extensions::new();
        client.add_proofs(&mut proofs, now);
        let is_trusted = proofs.get::<PeerCertificate>().is_some() && certificate.user(now).is_ok();

        if is_trusted {
            access.confirm_refusal(certificate).await?;
        }
        // Also one that is not trusted, since time or a new CA may change that while the connection is open.
        let standing = access.track(certificate, severer);
        if !is_trusted || standing != Standing::Valid {
            return Ok(standing);
        }

        self.handle.authenticate(certificate.name());
        if access.is_unlisted(certificate) {
            let (access, certificate) = (access.clone(), certificate.clone());
            self.streams.spawn_isolated(async move { access.record_used(&certificate).await });
        }
        Ok(standing)
    }

    async fn handshake(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, BoxError> {
        self.handshakes.wait_for_turn(&stream, self.address.ip()).await?;
        Ok(TlsAcceptor::from(self.tls.config.clone()).accept(stream).await?)
    }

    fn http2(&self) -> http2::Builder<TaskExecutor> {
        let mut builder = http2::Builder::new(TaskExecutor(self.streams.clone()));
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.server.config().serving.max_streams.unwrap_or(MAX_STREAMS))
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .max_local_error_reset_streams(MAX_ERROR_RESETS)
            .max_header_list_size(MAX_HEADER_BYTES)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buf_size(STREAM_WINDOW as usize)
            .keep_alive_interval(tcp::KEEPALIVE_IDLE)
            .keep_alive_timeout(PING_TIMEOUT);
        builder
    }
}

fn http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_header_size(MAX_HEADER_BYTES as usize)
        .max_buf_size(2 * MAX_HEADER_BYTES as usize);
    builder
}

/// Passes requests to the server, annotated with what the connection proves about the client.
struct Handler {
    server: Arc<ApiServer>,
    /// What holds for all requests of the connection.
    peer: http::Extensions,
    client: Option<Peer>,
    ended: Option<EndedCertificate>,
    connection: ConnectionHandle,
}

impl Service<Request<Incoming>> for Handler {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<ResponseBody>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        parts.extensions.extend(self.peer.clone());
        if let Some(client) = &self.client {
            client.add_proofs(&mut parts.extensions, self.server.clock().now());
        }
        if let Some(ended) = &self.ended
            && parts.extensions.remove::<PeerCertificate>().is_some()
        {
            parts.extensions.insert(ended.clone());
        }
        if !self.connection.is_authenticated() {
            parts.extensions.insert(self.connection.clone());
        }

        let (body, unread) = unread_body::track(&parts, body);
        let reply = self.server.handle(Request::from_parts(parts, body));
        let directives = self.server.config().serving.strict_transport_security.clone();

        Box::pin(async move {
            let mut response = reply.await.map(ResponseBody);
            if let Some(unread) = unread {
                unread.finish(response.headers_mut()).await;
            }
            if let Some(directives) = directives {
                response.headers_mut().insert(http::header::STRICT_TRANSPORT_SECURITY, directives);
            }
            Ok(response)
        })
    }
}

/// A response body with an error type that hyper accepts.
struct ResponseBody(Body);

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.0).poll_frame(context).map_err(BodyError)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct BodyError(BoxError);

/// Serves a connection, and shuts it down gracefully when the server stops.
async fn drive_connection<C, E>(
    connection: C,
    finish: impl FnOnce(Pin<&mut C>),
    shutdown: CancellationToken,
    address: SocketAddr,
) where
    C: Future<Output = Result<(), E>>,
    E: std::fmt::Display,
{
    let mut connection = pin!(connection);
    let ended = match shutdown.run_until_cancelled(connection.as_mut()).await {
        Some(ended) => ended,
        None => {
            finish(connection.as_mut());
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, %address, "client connection closed with an error");
    }
}

/// Runs HTTP/2 streams as tasks of the server.
#[derive(Clone)]
struct TaskExecutor(TaskTracker);

impl<F> hyper::rt::Executor<F> for TaskExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, stream: F) {
        drop(self.0.spawn(stream));
    }
}
