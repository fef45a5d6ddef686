//! Negotiates the protocol of a session from an HTTP upgrade request.

use api_machinery::status::ApiError;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request};
use streaming::{SPDY, SPDY_PROTOCOL, Translation, upgrade, websocket};

use crate::tokens::Session;

const SPDY_COMMAND: &[&str] =
    &["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
const SPDY_PORT_FORWARD: &[&str] = &["portforward.k8s.io"];
/// A client may offer no protocol, and gets the oldest.
const WEBSOCKET_COMMAND: &[&str] = &[
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];
const WEBSOCKET_PORT_FORWARD: &[&str] = &["v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];

/// What carries the streams.
pub(crate) enum Carrier {
    Spdy,
    /// SPDY inside a WebSocket.
    Tunnel(Translation),
    WebSocket {
        is_base64: bool,
    },
}

/// The outcome of a handshake.
pub(crate) struct Negotiated {
    pub carrier: Carrier,
    /// Of `channel.k8s.io`: 3 adds resizing to SPDY, 4 the exit code, and 5 the end of stdin to WebSockets.
    pub version: u8,
    pub response_headers: HeaderMap,
}

pub(crate) fn negotiate(request: Parts, session: &Session) -> Result<Negotiated, ApiError> {
    let requested = upgrade::requested(&request.headers).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_websocket = requested.eq_ignore_ascii_case(b"websocket");
    if !is_websocket && !requested.eq_ignore_ascii_case(SPDY.as_bytes()) {
        return Err(ApiError::bad_request("unable to upgrade: missing upgrade headers in request"));
    }

    match session {
        Session::PortForward(forward) if is_websocket => {
            negotiate_websocket_forward(request, forward.port.len())
        }
        Session::PortForward(_) => negotiate_spdy(&request.headers, SPDY_PORT_FORWARD),
        _ if is_websocket => negotiate_websocket(&request, WEBSOCKET_COMMAND),
        _ => negotiate_spdy(&request.headers, SPDY_COMMAND),
    }
}

fn negotiate_spdy(headers: &HeaderMap, supported: &[&'static str]) -> Result<Negotiated, ApiError> {
    let lines = headers.get_all(SPDY_PROTOCOL).into_iter().filter_map(|line| line.to_str().ok());
    let offered: Vec<&str> = lines.flat_map(|line| line.split(',')).map(str::trim).collect();
    if offered.is_empty() {
        return Err(ApiError::bad_request("unable to upgrade: X-Stream-Protocol-Version is required"));
    }
    let protocol = select_protocol(&offered, supported)?;

    let mut response_headers = upgrade_headers(SPDY);
    response_headers.insert(SPDY_PROTOCOL, HeaderValue::from_static(protocol));
    Ok(Negotiated { carrier: Carrier::Spdy, version: version_of(protocol), response_headers })
}

fn negotiate_websocket(request: &Parts, supported: &[&'static str]) -> Result<Negotiated, ApiError> {
    let mut offered: Vec<&str> = upgrade::websocket_protocols(&request.headers).collect();
    if offered.is_empty() {
        offered.push("");
    }
    let protocol = select_protocol(&offered, supported)?;

    let mut response_headers = upgrade_headers(HeaderValue::from_static("websocket"));
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, websocket::accept(&request.method, &request.headers)?);
    if !protocol.is_empty() {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol));
    }

    let carrier = Carrier::WebSocket { is_base64: protocol.contains("base64") };
    Ok(Negotiated { carrier, version: version_of(protocol), response_headers })
}

fn negotiate_websocket_forward(request: Parts, port_count: usize) -> Result<Negotiated, ApiError> {
    if let Some(tunnel) = Translation::of("portforward", streaming::Streams::default(), &request)? {
        let mut inner = Request::from_parts(request, ());
        tunnel.rewrite_request(&mut inner);
        let mut negotiated = negotiate_spdy(inner.headers(), SPDY_PORT_FORWARD)?;
        tunnel.rewrite_response(&mut negotiated.response_headers)?;
        return Ok(Negotiated { carrier: Carrier::Tunnel(tunnel), ..negotiated });
    }

    let negotiated = negotiate_websocket(&request, WEBSOCKET_PORT_FORWARD)?;
    // A port takes two channels, whose numbers must fit a byte, or an ASCII character from `0`.
    let max_ports =
        if matches!(negotiated.carrier, Carrier::WebSocket { is_base64: true }) { 40 } else { 127 };
    if !(1..=max_ports).contains(&port_count) {
        return Err(ApiError::bad_request(format!("this protocol forwards between 1 and {max_ports} ports")));
    }
    Ok(negotiated)
}

/// The client's order of preference decides.
fn select_protocol(offered: &[&str], supported: &[&'static str]) -> Result<&'static str, ApiError> {
    let common = offered.iter().find_map(|offer| supported.iter().copied().find(|known| known == offer));
    common.ok_or_else(|| {
        let message = format!(
            "unable to negotiate protocol: client supports [{}], server accepts [{}]",
            offered.join(" "),
            supported.join(" ")
        );
        ApiError::bad_request(message).with_code(403)
    })
}

fn version_of(protocol: &str) -> u8 {
    match protocol.as_bytes() {
        [b'v', digit, ..] => digit - b'0',
        _ => 1,
    }
}

fn upgrade_headers(protocol: HeaderValue) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
    headers
}
