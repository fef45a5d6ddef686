//! Logs and watches over WebSocket: the body of the ordinary response becomes a series of messages.

use std::sync::Arc;

use api_machinery::negotiate::Media;
use api_machinery::status::ApiError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use streaming::{FrameError, upgrade, websocket};
use tokio_util::sync::CancellationToken;
use transport::tcp::KEEPALIVE_IDLE;

use crate::call::ResourceCall;
use crate::limits::memory::{ConnectionAccount, Tenant};
use crate::types::Body;
use crate::types::body::full;
use crate::types::lifecycle::Lifecycle;

const BINARY_PROTOCOL: &str = "binary.k8s.io";
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";

/// How a body is divided into messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Binary,
    Base64,
    /// A text message for each line. Chunks end at the ends of lines.
    Lines,
    /// A binary message for each length-prefixed protobuf event, without the prefix. Chunks hold whole events.
    Events,
}

/// A valid handshake that waits for the response.
pub struct Upgrade {
    client: OnUpgrade,
    accept: HeaderValue,
    protocol: Option<HeaderValue>,
    encoding: Encoding,
    account: Option<(Arc<ConnectionAccount>, Tenant)>,
}

impl Upgrade {
    /// `None` unless the request asks for a WebSocket and its response can be sent over one.
    pub fn of(call: &ResourceCall, mut parts: Parts) -> Result<Option<Upgrade>, ApiError> {
        let Some(client) = parts.extensions.remove::<OnUpgrade>() else { return Ok(None) };
        let is_log = call.info.subresource == "log";
        let is_stream = is_log || (call.info.verb == "watch" && call.accept.format != Media::Yaml);
        let wants_websocket = upgrade::requested(&call.headers)
            .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
        if !is_stream || !wants_websocket {
            return Ok(None);
        }
        let accept = websocket::accept(&parts.method, &call.headers)?;

        let offered: Vec<&str> = upgrade::websocket_protocols(&call.headers)
            .filter(|protocol| !protocol.is_empty() && !protocol.starts_with(upgrade::WEBSOCKET_TOKEN))
            .collect();
        let protocol = if is_log { select_log_protocol(&offered)? } else { offered.first().copied() };
        let encoding = match protocol {
            _ if !is_log && call.accept.format == Media::Protobuf => Encoding::Events,
            _ if !is_log => Encoding::Lines,
            Some(BASE64_PROTOCOL) => Encoding::Base64,
            _ => Encoding::Binary,
        };

        let protocol = protocol
            .map(|name| HeaderValue::from_bytes(name.as_bytes()))
            .transpose()
            .map_err(ApiError::internal)?;
        let account = parts
            .extensions
            .remove::<Arc<ConnectionAccount>>()
            .map(|account| (account, Tenant::of(&call.user)));
        Ok(Some(Upgrade { client, accept, protocol, encoding, account }))
    }

    /// Completes the handshake. A task of the server sends the body until it ends or the client leaves.
    pub fn accept(self, lifecycle: &Lifecycle, response: Response<Body>) -> Response<Body> {
        let (mut parts, body) = response.into_parts();
        parts.status = StatusCode::SWITCHING_PROTOCOLS;
        parts.headers.remove(CONTENT_TYPE);
        parts.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        parts.headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        parts.headers.insert(SEC_WEBSOCKET_ACCEPT, self.accept);
        if let Some(protocol) = self.protocol {
            parts.headers.append(SEC_WEBSOCKET_PROTOCOL, protocol);
        }

        let (evicted, body) = match self.account {
            Some((account, tenant)) => (account.evicted.clone(), account.meter(tenant, body)),
            None => (CancellationToken::new(), body),
        };
        let streaming = evicted.run_until_cancelled_owned(serve_websocket(self.client, body, self.encoding));
        lifecycle.spawn_until_shutdown(async move {
            streaming.await;
        });

        Response::from_parts(parts, full(Bytes::new()))
    }
}

/// A client may offer no subprotocol, but not only unknown ones.
fn select_log_protocol<'a>(offered: &[&'a str]) -> Result<Option<&'a str>, ApiError> {
    let selected = offered.iter().copied().find(|name| matches!(*name, BINARY_PROTOCOL | BASE64_PROTOCOL));
    if selected.is_some() || offered.is_empty() {
        return Ok(selected);
    }

    let supported = format!("supports [{BINARY_PROTOCOL} {BASE64_PROTOCOL}]");
    let offered = offered.join(" ");
    Err(ApiError::bad_request(format!("requested protocol(s) are not supported: [{offered}]; {supported}")))
}

async fn serve_websocket(client: OnUpgrade, body: Body, encoding: Encoding) {
    let (mut receiver, mut sender) = match client.await {
        Ok(client) => websocket::split(Box::new(TokioIo::new(client))),
        Err(error) => return tracing::debug!(%error, "client disconnected before the WebSocket upgrade"),
    };
    let ended = tokio::select! {
        ended = read_until_closed(&mut receiver) => ended,
        ended = send_body(body, &mut sender, encoding) => ended.map_err(FrameError::Io),
    };
    websocket::close(receiver, sender, ended).await;
}

/// Reads until the client closes, which also notices its pings.
async fn read_until_closed(receiver: &mut websocket::Receiver) -> Result<(), FrameError> {
    while receiver.next().await?.is_some() {}
    Ok(())
}

async fn send_body(
    mut body: Body,
    sender: &mut websocket::Sender,
    encoding: Encoding,
) -> std::io::Result<()> {
    // A log begins with an empty message.
    send_chunk(&[], sender, encoding).await?;
    loop {
        tokio::select! {
            frame = body.frame() => {
                let Some(frame) = frame.transpose().map_err(std::io::Error::other)? else { return Ok(()) };
                if let Ok(chunk) = frame.into_data() {
                    send_chunk(&chunk, sender, encoding).await?;
                }
            }
            ping = sender.next_ping() => sender.pong(&ping).await?,
            () = tokio::time::sleep(KEEPALIVE_IDLE) => sender.ping().await?,
        }
    }
}

async fn send_chunk(chunk: &[u8], sender: &mut websocket::Sender, encoding: Encoding) -> std::io::Result<()> {
    match encoding {
        Encoding::Binary => sender.send(&[chunk]).await,
        Encoding::Base64 => sender.send_text(STANDARD.encode(chunk).as_bytes()).await,
        Encoding::Events => {
            let mut rest = chunk;
            while let Some((length, tail)) = rest.split_first_chunk::<4>() {
                let split = tail.split_at_checked(u32::from_be_bytes(*length) as usize);
                let (event, tail) = split.ok_or(std::io::ErrorKind::UnexpectedEof)?;
                sender.send(&[event]).await?;
                rest = tail;
            }
            Ok(())
        }
        Encoding::Lines => {
            let mut rest = chunk;
            while !rest.is_empty() {
                let end = rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |at| at + 1);
                sender.send_text(&rest[..end]).await?;
                rest = &rest[end..];
            }
            Ok(())
        }
    }
}
