//! Accepts connections, upgrades those that have a valid URL, and runs their sessions.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api_machinery::entropy::Entropy;
use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::FutureExt;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use small_code::SpawnBoxedInSet;
use streaming::{FrameError, Stream};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use transport::accept::ConnectionLimit;
use transport::reservation::Listener;

use crate::backend::Backend;
use crate::command::{CommandSession, Start};
use crate::connection::{self, CHUNK_BYTES, Client, DISCONNECT_GRACE, IdleTimer, Queues};
use crate::handshake::{self, Carrier, Negotiated};
use crate::port_forward::ForwardSession;
use crate::tokens::{Error, Session, Tokens};
use crate::{spdy, websocket};

/// Twice the streams that the kubelet allows.
const MAX_CONNECTIONS: usize = 2048;
const MAX_REQUEST_BYTES: usize = 64 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The streaming server, on a free port of 127.0.0.1.
pub struct Server {
    listener: Listener,
    address: SocketAddr,
    tokens: Arc<Tokens>,
}

impl Server {
    /// Starts listening. The URLs' tokens come from `entropy`.
    pub async fn bind(entropy: Entropy) -> io::Result<Self> {
        let listener = transport::reservation::bind((Ipv4Addr::LOCALHOST, 0).into()).await?;
        Ok(Self { address: listener.local_addr()?, listener, tokens: Arc::new(Tokens::new(entropy)) })
    }

    /// Validates a request, and returns a URL that can be used once within a minute.
    pub fn register(&self, session: Session) -> Result<String, Error> {
        Ok(format!("http://{}{}", self.address, self.tokens.issue(session)?))
    }

    /// Never returns. Dropping the future ends all sessions.
    pub async fn serve(&self, backend: Arc<dyn Backend>) {
        let limit = ConnectionLimit::new(MAX_CONNECTIONS);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                (socket, _, permit) = limit.accept(&self.listener) => {
                    let serving = serve_connection(socket, self.tokens.clone(), backend.clone());
                    connections.spawn_isolated(async move {
                        if let Err(error) = serving.await {
                            tracing::debug!("a streaming connection failed: {error:#}");
                        }
                        drop(permit);
                    });
                }
                Some(finished) = connections.join_next() => if let Err(error) = finished {
                    tracing::error!(%error, "a streaming session panicked");
                },
            }
        }
    }
}

/// A request that is being upgraded.
struct Accepted {
    session: Session,
    negotiated: Negotiated,
    upgrade: OnUpgrade,
}

async fn serve_connection(
    socket: TcpStream,
    tokens: Arc<Tokens>,
    backend: Arc<dyn Backend>,
) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    let accepted = timeout(HANDSHAKE_TIMEOUT, serve_request(socket, tokens)).await??;
    let Some(Accepted { session, negotiated, upgrade }) = accepted else { return Ok(()) };
    let stream: Stream = Box::new(TokioIo::new(upgrade.await?));

    let (client, queues) = connection::create_queues();
    let is_websocket = matches!(negotiated.carrier, Carrier::WebSocket { .. });
    let idle = IdleTimer::default();
    let mut running = pin!(run_session(session, client, is_websocket, negotiated.version, backend));
    let mut carrying = pin!(async {
        tokio::select! {
            carried = carry_streams(negotiated.carrier, stream, queues, &idle) => anyhow::Ok(carried?),
            () = idle.expired() => anyhow::bail!("the connection was idle for too long"),
        }
    });

    tokio::select! {
        // The last output is still to be sent.
        outcome = &mut running => outcome.and(carrying.await),
        carried = &mut carrying => {
            let outcome = timeout(DISCONNECT_GRACE, running).await;
            carried?;
            outcome.context("the client disconnected")?
        }
    }
}

/// Responds to one request. `None` if it was rejected.
async fn serve_request(socket: TcpStream, tokens: Arc<Tokens>) -> hyper::Result<Option<Accepted>> {
    let slot = Arc::new(Mutex::new(None));
    let handler_slot = slot.clone();
    let handler = http_connection::handler(move |request| {
        std::future::ready(match accept_request(request, &tokens) {
            Ok(accepted) => upgrade_response(handler_slot.lock().get_or_insert(accepted)),
            Err(error) => error_response(&error),
        })
    });

    let mut options = http1::Builder::new();
    options.max_buf_size(MAX_REQUEST_BYTES);
    http_connection::serve_http1(Box::new(socket), &options, handler).await?;
    Ok(slot.lock().take())
}

fn accept_request(mut request: Request<Incoming>, tokens: &Tokens) -> Result<Accepted, ApiError> {
    if !matches!(*request.method(), Method::GET | Method::POST) {
        return Err(ApiError::method_not_allowed());
    }

    let session = tokens.redeem(request.uri().path()).ok_or_else(ApiError::no_such_path)?;
    let upgrade = hyper::upgrade::on(&mut request);
    let (parts, _) = request.into_parts();
    let negotiated = handshake::negotiate(parts, &session)?;
    Ok(Accepted { session, negotiated, upgrade })
}

fn upgrade_response(accepted: &Accepted) -> Response<Full<Bytes>> {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = accepted.negotiated.response_headers.clone();
    response
}

fn error_response(error: &ApiError) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(error.message().to_owned()));
    *response.status_mut() = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::BAD_REQUEST);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    // Bytes that follow a failed upgrade must not be read as the next request.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn carry_streams(
    carrier: Carrier,
    stream: Stream,
    queues: Queues,
    idle: &IdleTimer,
) -> Result<(), FrameError> {
    match carrier {
        Carrier::Spdy => spdy::carry(stream, queues, idle).await,
        Carrier::Tunnel(tunnel) => {
            let (outer, inner) = tokio::io::duplex(CHUNK_BYTES);
            let carrying = spdy::carry(Box::new(inner), queues, idle);
            let (carried, _) = tokio::join!(carrying, tunnel.relay(stream, Box::new(outer)));
            carried
        }
        Carrier::WebSocket { is_base64 } => {
            websocket::carry(stream, is_base64, queues, idle).await;
            Ok(())
        }
    }
}

async fn run_session(
    session: Session,
    client: Client,
    is_websocket: bool,
    version: u8,
    backend: Arc<dyn Backend>,
) -> anyhow::Result<()> {
    let stdio = session.stdio();
    let start: Start<'_> = match session {
        Session::Exec(request) => Box::new(|streams| {
            let running = backend.exec(request, streams);
            running.map(|outcome| outcome.context("error executing command in container")).boxed()
        }),
        Session::Attach(request) => Box::new(|streams| {
            let running = backend.attach(request, streams);
            running.map(|outcome| outcome.map(|()| 0).context("error attaching to container")).boxed()
        }),
        Session::PortForward(request) => {
            let forwarding = ForwardSession::new(client, backend, &request.pod_sandbox_id);
            if is_websocket {
                return forwarding.run_over_websocket(&request.port).await;
            }
            return forwarding.run_over_spdy().await;
        }
    };

    let command = if is_websocket {
        CommandSession::over_websocket(client, stdio, version).await
    } else {
        CommandSession::over_spdy(client, stdio, version).await?
    };
    command.run(start).await;
    Ok(())
}
