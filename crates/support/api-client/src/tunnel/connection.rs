//! One tunnel: an upgraded request, over which the server then speaks HTTP/2 as the client. Each stream is a CONNECT, which
//! becomes a TCP connection if the node allows it, or a POST to the agent itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::tunnel::{CONNECTION_BYTES, PATH, PROTOCOL, STREAM_BYTES, STREAMS, TIMEOUT, dial_error};
use bytes::Bytes;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full, Limited};
use http_connection::ClientConnection;
use hyper::body::Incoming;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::stream::Stream;

use super::targets::Targets;
use super::{Config, MAX_REQUEST_BYTES, RequestHandler};
use crate::connect::{self, ConnectError};
use crate::failover::API_SERVER_NAME;

/// The timeout for the server's response to the upgrade request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for connecting to a target. The server waits a little longer.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The ping interval, followed by the ping timeout. A dead tunnel is detected within their sum.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes read of an error response.
const MAX_ERROR_BYTES: usize = 4 << 10;
/// The largest response head.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Why a tunnel could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The server cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The HTTP exchange failed.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The request cannot be built.
    #[error(transparent)]
    Request(#[from] http::Error),
    /// The server did not respond in time.
    #[error("the API server did not respond in time")]
    Timeout,
    /// The server rejected the request.
    #[error("the API server rejected the tunnel: {message}")]
    Refused { code: StatusCode, message: String },
}

/// A tunnel that a server has accepted.
pub struct OpenTunnel {
    upgraded: Upgraded,
    /// Present if the peer may send requests to the agent itself.
    handler: Option<RequestHandler>,
}

/// Requests the node's tunnel from a server.
pub async fn open(config: &Config, server: &str) -> Result<OpenTunnel, OpenError> {
    let (stream, host) = connect::dedicated(server, &config.authority, &config.identity).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let handler = if chain.first().is_some_and(is_api_server) { config.handler.clone() } else { None };

    let requesting = send_request(config, Box::new(stream), &host);
    let upgraded =
        tokio::time::timeout(RESPONSE_TIMEOUT, requesting).await.map_err(|_| OpenError::Timeout)??;
    Ok(OpenTunnel { upgraded, handler })
}

/// The servers' addresses come from EndpointSlices, and a kubelet's certificate for its own address has the same CA. Only this
/// name tells a server from a node.
fn is_api_server(certificate: &CertificateDer<'_>) -> bool {
    let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return false };
    ServerName::try_from(API_SERVER_NAME)
        .is_ok_and(|name| rustls::client::verify_server_name(&certificate, &name).is_ok())
}

async fn send_request(config: &Config, stream: Stream, host: &str) -> Result<Upgraded, OpenError> {
    let mut options = hyper::client::conn::http1::Builder::new();
    options.max_buf_size(MAX_HEAD_BYTES);
    let ClientConnection { mut sender, driver } = http_connection::handshake(stream, options).await?;

    let request = Request::get(format!("{PATH}/{}", config.node))
        .header(HOST, host)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, PROTOCOL)
        .body(Empty::<Bytes>::new())?;
    let exchange = async {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(OpenError::Refused {
                code: response.status(),
                message: rejection_message(response).await,
            });
        }
        Ok(hyper::upgrade::on(response).await?)
    };

    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        outcome = &mut exchange => outcome,
        // After the response the connection is upgraded, which ends the HTTP/1 future.
        ended = driver => { ended?; exchange.await }
    }
}

/// The message of a `Status` response, or a fallback.
async fn rejection_message(response: Response<Incoming>) -> String {
    let code = response.status();
    let body = Limited::new(response.into_body(), MAX_ERROR_BYTES).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();

    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    match status["message"].as_str() {
        Some(message) => format!("{message} ({})", code.as_u16()),
        None => code.to_string(),
    }
}

/// Serves the server's requests until the tunnel closes, and returns why it did.
pub async fn serve(
    tunnel: OpenTunnel,
    targets: &Arc<Targets>,
    tasks: &TaskTracker,
    end: &CancellationToken,
) -> String {
    let OpenTunnel { upgraded, handler } = tunnel;
    // Connections dialed for this tunnel close with it.
    let ended = end.child_token();
    let _guard = ended.clone().drop_guard();

    let targets = targets.clone();
    let tasks = tasks.clone();
    let respond = http_connection::handler(move |request| {
        let targets = targets.clone();
        let tasks = tasks.clone();
        let ended = ended.clone();
        let handler = handler.clone();
        async move {
            match handler {
                Some(handler) if request.method() == Method::POST => handle_post(request, handler).await,
                _ => handle_connect(request, &targets, &tasks, ended).await,
            }
        }
    });

    let mut options = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    options
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(STREAM_BYTES)
        .initial_connection_window_size(CONNECTION_BYTES)
        .max_send_buf_size(STREAM_BYTES as usize)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);

    match http_connection::serve_http2(Box::new(TokioIo::new(upgraded)), &options, respond).await {
        Ok(()) => "the API server closed it".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Handles one request to the agent itself.
async fn handle_post(request: Request<Incoming>, handler: RequestHandler) -> Response<Full<Bytes>> {
    let path = request.uri().path().to_owned();
    let body = match Limited::new(request.into_body(), MAX_REQUEST_BYTES).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return error_response(StatusCode::BAD_REQUEST, error.to_string()),
    };

    match handler(path, body).await {
        Ok(result) => Response::new(Full::new(Bytes::from(result.to_string()))),
        Err(error) => {
            let code = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            error_response(code, error.message().to_owned())
        }
    }
}

/// Handles one CONNECT request.
async fn handle_connect(
    mut request: Request<Incoming>,
    targets: &Targets,
    tasks: &TaskTracker,
    ended: CancellationToken,
) -> Response<Full<Bytes>> {
    if request.method() != Method::CONNECT {
        return error_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "only CONNECT requests are supported".to_owned(),
        );
    }
    let target = request.uri().authority().map_or("", |authority| authority.as_str());
    let address = match targets.check(target) {
        Ok(address) => address,
        Err(refused) => return error_response(StatusCode::FORBIDDEN, refused.to_string()),
    };
    let Some(upgrade) = request.extensions_mut().remove::<OnUpgrade>() else {
        return error_response(StatusCode::BAD_REQUEST, "the stream cannot be upgraded".to_owned());
    };

    let stream = match tokio::time::timeout(DIAL_TIMEOUT, transport::tcp::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return error_response(StatusCode::BAD_GATEWAY, dial_error(&error)),
        Err(_) => return error_response(StatusCode::GATEWAY_TIMEOUT, TIMEOUT.to_owned()),
    };
    tasks.spawn_isolated(ended.run_until_cancelled_owned(relay_stream(upgrade, stream, address)));
    Response::new(Full::default())
}

/// Copies bytes in both directions until both are closed.
async fn relay_stream(upgrade: OnUpgrade, mut stream: TcpStream, address: SocketAddr) {
    let upgraded = match upgrade.await {
        Ok(upgraded) => upgraded,
        Err(error) => return tracing::debug!(%error, %address, "a tunnel stream closed early"),
    };
    let mut upgraded = TokioIo::new(upgraded);
    if let Err(error) = tokio::io::copy_bidirectional(&mut upgraded, &mut stream).await {
        tracing::debug!(%error, %address, "a tunnelled connection failed");
    }
}

fn error_response(code: StatusCode, message: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(message)));
    *response.status_mut() = code;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubelets_certificate_does_not_pass_for_a_servers() {
        for (name, expected) in [(API_SERVER_NAME, true), ("worker-1", false), ("kubernetes", false)] {
            let names = ["192.0.2.1", name].map(str::to_owned);
            let issued = rcgen::generate_simple_self_signed(names).expect("a certificate");
            assert_eq!(is_api_server(issued.cert.der()), expected, "{name}");
        }
    }
}
