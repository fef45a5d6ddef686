//! An HTTP/1.1 client for one request over an existing connection, with support for protocol upgrades.
//!
//! Connections are not reused and redirects are not followed.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streaming::Stream;
use tokio_rustls::TlsConnector;

/// Any error that a body can end with.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body of a request or a response.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, BoxError>;

/// As in client-go.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on the status line and headers of a response.
pub(crate) const MAX_HEADER_BYTES: usize = 64 << 10;

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The TLS handshake failed.
    #[error("tls: {0}")]
    Tls(std::io::Error),
    /// The TLS handshake timed out.
    #[error("net/http: TLS handshake timeout")]
    TlsTimeout,
    /// A protocol error, or the connection closed.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// A client could not connect, or lost its connection.
    #[error("{0}")]
    Transport(String),
    /// The response headers did not arrive in time.
    #[error("net/http: timeout awaiting response headers")]
    Timeout,
    /// The backend switched protocols although no upgrade was requested.
    #[error("the backend switched protocols without an upgrade request")]
    Unasked,
}

/// A response, and the connection if it was upgraded.
pub struct Exchanged {
    /// The response; without a body if the connection was upgraded.
    pub response: Response<Body>,
    /// The connection, if it is no longer HTTP.
    pub upgraded: Option<Stream>,
}

/// Performs a TLS handshake with the server `name`.
pub async fn start_tls(
    stream: Stream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> Result<Stream, ExchangeError> {
    Ok(Box::new(handshake(stream, config, name).await?))
}

/// Like [`start_tls`], for callers that inspect the peer's certificate.
pub async fn handshake(
    stream: Stream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> Result<tokio_rustls::client::TlsStream<Stream>, ExchangeError> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, stream)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(ExchangeError::Tls(error)),
        Err(_) => Err(ExchangeError::TlsTimeout),
    }
}

/// Sends a request and waits up to `timeout` for the response headers. Both bodies stream concurrently.
pub async fn exchange(
    stream: Stream,
    request: Request<Body>,
    timeout: Duration,
) -> Result<Exchanged, ExchangeError> {
    let wants_upgrade = request.headers().contains_key(http::header::UPGRADE);
    let exchanging = async {
        let (mut sender, mut connection) = open(stream).await?;
        let mut response = pin!(sender.send_request(request));
        let response = tokio::select! {
            response = response.as_mut() => response?,
            // The connection closed; the response future has the result or the cause.
            _ = &mut connection => response.await?,
        };

        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let (parts, incoming) = response.into_parts();
            let body = StreamedBody { incoming, connection };
            return Ok(Exchanged {
                response: Response::from_parts(parts, body.boxed_unsync()),
                upgraded: None,
            });
        }
        if !wants_upgrade {
            return Err(ExchangeError::Unasked);
        }

        let mut response = response.map(|_| full_body(Bytes::new()));
        let mut upgrade = hyper::upgrade::on(&mut response);
        let upgraded = tokio::select! {
            upgraded = &mut upgrade => upgraded?,
            _ = &mut connection => upgrade.await?,
        };
        Ok(Exchanged { response, upgraded: Some(Box::new(TokioIo::new(upgraded))) })
    };

    tokio::time::timeout(timeout, exchanging).await.map_err(|_| ExchangeError::Timeout)?
}

/// The future that moves the bytes of a connection.
type Driver = Fuse<BoxFuture<'static, hyper::Result<()>>>;

/// Starts HTTP on a connection. The future is boxed, so that hyper's client is compiled only here.
#[inline(never)]
fn open(stream: Stream) -> BoxFuture<'static, hyper::Result<(SendRequest<Body>, Driver)>> {
    Box::pin(async move {
        let mut builder = Builder::new();
        let (sender, connection) =
            builder.max_buf_size(MAX_HEADER_BYTES).handshake(TokioIo::new(stream)).await?;
        Ok((sender, (Box::pin(connection.with_upgrades()) as BoxFuture<'static, _>).fuse()))
    })
}

pub(crate) fn full_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// A body that drives its connection while it is read: no task is needed, and dropping the body closes the connection.
struct StreamedBody {
    incoming: Incoming,
    connection: Driver,
}

impl hyper::body::Body for StreamedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(Err(error)) = Pin::new(&mut self.connection).poll(context) {
            tracing::debug!(%error, "backend connection closed with an error");
        }
        Pin::new(&mut self.incoming).poll_frame(context).map_err(BoxError::from)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
