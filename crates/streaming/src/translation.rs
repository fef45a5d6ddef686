//! Clients that speak WebSocket, and kubelets that speak SPDY: what kubectl says to the first, in the words of the second.
//!
//! Only what no runtime understands is translated: the fifth version of the protocol of `exec` and `attach`, and SPDY inside
//! a WebSocket for `portforward`. Older versions, and SPDY itself, are between the client and the runtime.

use api_machinery::status::ApiError;
use http::header::{
    HeaderMap, HeaderName, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{HeaderValue, Method, Request};

use crate::connection::Stream;
use crate::remote_command::{self, Streams};
use crate::{port_forward, upgrade, websocket};

const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");
/// Which protocols a client of SPDY offers, and which one the server takes.
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// A WebSocket that is translated.
pub struct Translation {
    /// The server's part of the handshake.
    accept: HeaderValue,
    what: What,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Commands(Streams),
    Tunnel,
}

impl Translation {
    /// What a request for a stream needs; `None` if the runtime understands the client as it is.
    ///
    /// # Errors
    /// It needs it, but is no handshake.
    pub fn of(subresource: &str, streams: Streams, parts: &Parts) -> Result<Option<Translation>, ApiError> {
        let websocket = |protocol: &HeaderValue| protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
        if !upgrade::requested(&parts.headers).is_some_and(websocket) {
            return Ok(None);
        }
        let what = match subresource {
            "portforward" if tunneled(&parts.headers).next().is_some() => What::Tunnel,
            "exec" | "attach"
                if upgrade::websocket_protocols(&parts.headers)
                    .any(|offered| offered == remote_command::OFFERED) =>
            {
                What::Commands(streams)
            }
            _ => return Ok(None),
        };
        Ok(Some(Translation { accept: websocket::accept(&parts.method, &parts.headers)?, what }))
    }

    /// Makes the request to a kubelet one for SPDY.
    pub fn request<B>(&self, request: &mut Request<B>) {
        *request.method_mut() = Method::POST;
        let headers = request.headers_mut();
        let protocols: Vec<HeaderValue> = match self.what {
            What::Commands(_) => vec![HeaderValue::from_static(remote_command::ASKED)],
            What::Tunnel => tunneled(headers).filter_map(|protocol| protocol.parse().ok()).collect(),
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

    /// Makes the headers of a kubelet that has agreed those that the client waits for.
    ///
    /// # Errors
    /// The kubelet has agreed to something else.
    pub fn answer(&self, headers: &mut HeaderMap) -> Result<(), ApiError> {
        if headers.get(UPGRADE).is_none_or(|protocol| protocol != SPDY) {
            return Err(ApiError::internal("unable to upgrade: missing upgrade headers in response"));
        }
        let taken = headers.remove(SPDY_PROTOCOL);
        let protocol = match self.what {
            What::Commands(_) => Some(HeaderValue::from_static(remote_command::OFFERED)),
            What::Tunnel => taken.and_then(|taken| {
                HeaderValue::from_bytes(&[port_forward::PREFIX.as_bytes(), taken.as_bytes()].concat()).ok()
            }),
        };
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(SEC_WEBSOCKET_ACCEPT, self.accept.clone());
        if let Some(protocol) = protocol {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        Ok(())
    }

    /// Carries what is said both ways until one side ends.
    pub async fn carry(self, client: Stream, kubelet: Stream) {
        match self.what {
            What::Commands(streams) => remote_command::carry(client, kubelet, streams).await,
            What::Tunnel => port_forward::carry(client, kubelet).await,
        }
    }
}

/// The protocols that a client offers to speak over SPDY inside a WebSocket.
fn tunneled(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let offered = upgrade::websocket_protocols(headers)
        .filter_map(|offered| offered.strip_prefix(port_forward::PREFIX));
    offered.filter(|protocol| protocol.ends_with("k8s.io"))
}
