//! Translates between a WebSocket client and a SPDY kubelet.
//!
//! Only what no runtime supports is translated: version 5 of the `exec` and `attach` protocol, and SPDY over WebSocket
//! for `portforward`. Older versions and plain SPDY pass through.

use api_machinery::status::ApiError;
use http::header::{
    HeaderMap, HeaderName, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{HeaderValue, Method, Request};
use transport::stream::Stream;

use crate::remote_command::{self, Streams};
use crate::{port_forward, upgrade, websocket};

/// The `Upgrade` header of SPDY.
pub const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");
/// The header in which SPDY peers negotiate the protocol.
pub const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// A WebSocket handshake that needs translation.
pub struct Translation {
    /// The server's part of the handshake.
    accept: HeaderValue,
    protocol: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Commands(Streams),
    Tunnel,
}

impl Translation {
    /// The translation that a stream request needs; `None` if the runtime supports the client's protocol.
    ///
    /// # Errors
    /// The request needs translation but is not a valid WebSocket handshake.
    pub fn of(subresource: &str, streams: Streams, parts: &Parts) -> Result<Option<Translation>, ApiError> {
        let websocket = |protocol: &HeaderValue| protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
        if !upgrade::requested(&parts.headers).is_some_and(websocket) {
            return Ok(None);
        }

        let protocol = match subresource {
            "portforward" if tunneled_protocols(&parts.headers).next().is_some() => Protocol::Tunnel,
            "exec" | "attach" if offers_command_protocol(&parts.headers) => Protocol::Commands(streams),
            _ => return Ok(None),
        };
        Ok(Some(Translation { accept: websocket::accept(&parts.method, &parts.headers)?, protocol }))
    }

    /// Turns the request to the kubelet into a SPDY upgrade.
    pub fn rewrite_request<B>(&self, request: &mut Request<B>) {
        *request.method_mut() = Method::POST;
        let headers = request.headers_mut();
        let protocols: Vec<HeaderValue> = match self.protocol {
            Protocol::Commands(_) => vec![HeaderValue::from_static(remote_command::KUBELET_PROTOCOL)],
            Protocol::Tunnel => {
                tunneled_protocols(headers).filter_map(|protocol| protocol.parse().ok()).collect()
            }
        };

        for name in
            [SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION]
        {
            headers.remove(name);
        }
        headers.insert(UPGRADE, SPDY);
        headers.remove(SPDY_PROTOCOL);
        for protocol in protocols {
            headers.append(SPDY_PROTOCOL, protocol);
        }
    }

    /// Turns the kubelet's upgrade response into the WebSocket handshake that the client expects.
    ///
    /// # Errors
    /// The kubelet upgraded to another protocol.
    pub fn rewrite_response(&self, headers: &mut HeaderMap) -> Result<(), ApiError> {
        if headers.get(UPGRADE).is_none_or(|protocol| protocol != SPDY) {
            return Err(ApiError::internal("unable to upgrade: missing upgrade headers in response"));
        }

        let negotiated = headers.remove(SPDY_PROTOCOL);
        let protocol = match self.protocol {
            Protocol::Commands(_) => Some(HeaderValue::from_static(remote_command::CLIENT_PROTOCOL)),
            Protocol::Tunnel => negotiated.and_then(with_tunnel_prefix),
        };

        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(SEC_WEBSOCKET_ACCEPT, self.accept.clone());
        if let Some(protocol) = protocol {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        Ok(())
    }

    /// Relays both directions until one side closes.
    pub async fn relay(self, client: Stream, kubelet: Stream) {
        match self.protocol {
            Protocol::Commands(streams) => remote_command::relay(client, kubelet, streams).await,
            Protocol::Tunnel => port_forward::relay(client, kubelet).await,
        }
    }
}

fn offers_command_protocol(headers: &HeaderMap) -> bool {
    upgrade::websocket_protocols(headers).any(|offered| offered == remote_command::CLIENT_PROTOCOL)
}

fn with_tunnel_prefix(protocol: HeaderValue) -> Option<HeaderValue> {
    HeaderValue::from_bytes(&[port_forward::PREFIX.as_bytes(), protocol.as_bytes()].concat()).ok()
}

/// The protocols that a client offers for SPDY tunnelled in a WebSocket.
fn tunneled_protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let offered = upgrade::websocket_protocols(headers)
        .filter_map(|offered| offered.strip_prefix(port_forward::PREFIX));
    offered.filter(|protocol| protocol.ends_with("k8s.io"))
}
