//! Filters and adds the headers of proxied requests and responses. Pure.
//!
//! Credentials and identity headers are never forwarded: a pod does not learn who the caller is.

use std::net::IpAddr;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HeaderName,
    HeaderValue, LOCATION, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, StatusCode};
use streaming::upgrade;

const HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
];
/// A pod may not grant cross-origin access to the API server's origin.
const CORS: [HeaderName; 4] = [
    ACCESS_CONTROL_ALLOW_CREDENTIALS,
    ACCESS_CONTROL_ALLOW_HEADERS,
    ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN,
];
/// The prefixes of headers that assert an identity.
const IDENTITY: [&str; 2] = ["impersonate-", "x-remote-"];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

fn drop_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        // Transfer-Encoding overrides Content-Length.
        headers.remove(CONTENT_LENGTH);
    }

    let named: Vec<HeaderName> =
        upgrade::connection_options(headers).filter_map(|option| option.parse().ok()).collect();
    for name in HOP_BY_HOP.iter().chain(&named) {
        headers.remove(name);
    }
}

fn put_upgrade(headers: &mut HeaderMap, protocol: Option<HeaderValue>) {
    if let Some(protocol) = protocol {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

pub fn forward_request_headers(mut headers: HeaderMap, client: Option<IpAddr>, path: &str) -> HeaderMap {
    let protocol = upgrade::requested(&headers).cloned();
    drop_hop_by_hop(&mut headers);

    let identity: Vec<HeaderName> = headers.keys().filter(|name| asserts_identity(name)).cloned().collect();
    for name in identity.iter().chain(&[AUTHORIZATION, EXPECT]) {
        headers.remove(name);
    }
    drop_token(&mut headers);

    join_cookies(&mut headers);
    if let Some(client) = client {
        let before = headers.get_all(FORWARDED_FOR).into_iter().filter_map(|line| line.to_str().ok());
        let all: Vec<String> = before.map(str::to_owned).chain([client.to_string()]).collect();
        set_or_remove(&mut headers, FORWARDED_FOR, &all.join(", "));
    }
    set_or_remove(&mut headers, FORWARDED_URI, path);
    put_upgrade(&mut headers, protocol);
    headers
}

fn asserts_identity(name: &HeaderName) -> bool {
    IDENTITY.iter().any(|prefix| name.as_str().starts_with(prefix))
}

/// HTTP/2 may send cookies one by one, HTTP/1.1 may not.
fn join_cookies(headers: &mut HeaderMap) {
    let lines: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if lines.len() > 1
        && let Ok(all) = HeaderValue::from_bytes(&lines.join(&b"; "[..]))
    {
        headers.insert(COOKIE, all);
    }
}

/// Sets a header, or takes it out if it cannot have that value.
fn set_or_remove(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    match HeaderValue::from_bytes(value.as_bytes()) {
        Ok(value) => {
            headers.insert(name, value);
        }
        Err(_) => {
            headers.remove(name);
        }
    }
}

/// Removes a bearer token from the WebSocket subprotocols.
fn drop_token(headers: &mut HeaderMap) {
    let (tokens, others): (Vec<&str>, Vec<&str>) = upgrade::websocket_protocols(headers)
        .partition(|protocol| protocol.starts_with(upgrade::WEBSOCKET_TOKEN));
    if tokens.is_empty() {
        return;
    }

    let others = others.join(", ");
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if !others.is_empty() {
        set_or_remove(headers, SEC_WEBSOCKET_PROTOCOL, &others);
    }
}

/// The headers of a response, as they are forwarded.
pub fn forward_response_headers(mut headers: HeaderMap, status: StatusCode) -> HeaderMap {
    let protocol =
        if status == StatusCode::SWITCHING_PROTOCOLS { headers.get(UPGRADE).cloned() } else { None };
    drop_hop_by_hop(&mut headers);
    for name in CORS {
        headers.remove(name);
    }
    put_upgrade(&mut headers, protocol);
    headers
}

/// Rewrites a backend's redirects to itself so that they stay below the proxy path.
pub struct Redirects<'a> {
    /// The address and port of the backend.
    pub backend: &'a str,
    /// The host that the client requested.
    pub host: &'a str,
    /// The path below which the backend is proxied.
    pub prefix: &'a str,
}

impl Redirects<'_> {
    /// Rewrites `Location`. Relative URLs and those of other hosts are unchanged.
    pub fn rewrite(&self, headers: &mut HeaderMap) {
        let Some(location) = headers.get(LOCATION).and_then(|location| location.to_str().ok()) else {
            return;
        };
        if let Some(location) = self.location(location) {
            set_or_remove(headers, LOCATION, &location);
        }
    }

    /// The URL below the prefix, or `None` if it needs no change.
    pub fn location(&self, location: &str) -> Option<String> {
        let (host, path) = split_host(location)?;

        let is_this_backend = host.is_empty() || host == self.backend || host == self.host;
        if !is_this_backend || !path.starts_with('/') {
            return None;
        }

        let has_prefix = path
            .strip_prefix(self.prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']));
        if has_prefix {
            return (host == self.backend).then(|| path.to_owned());
        }
        Some(format!("{}{path}", self.prefix))
    }
}

/// The host of a URL, empty if it is relative, and all that follows. `None` if there is a host but no path.
fn split_host(url: &str) -> Option<(&str, &str)> {
    let before_query = &url[..url.find(['?', '#']).unwrap_or(url.len())];
    match before_query.split_once("//") {
        Some((scheme, rest)) if scheme.is_empty() || scheme.ends_with(':') => {
            let host_start = scheme.len() + "//".len();
            Some(url[host_start..].split_at(rest.find('/')?))
        }
        _ => Some(("", url)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            let name: HeaderName = name.parse().expect("a name");
            headers.append(name, value.parse().expect("a value"));
        }
        headers
    }

    fn text(headers: &HeaderMap) -> Vec<String> {
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("text")))
            .collect();
        lines.sort();
        lines
    }

    #[test]
    fn identity_headers_are_not_forwarded() {
        let sent = headers(&[
            ("accept", "text/html"),
            ("authorization", "Bearer secret"),
            ("connection", "keep-alive, X-Hop"),
            ("x-hop", "1"),
            ("te", "trailers"),
            ("impersonate-user", "root"),
            ("impersonate-extra-scopes", "all"),
            ("x-remote-group", "system:masters"),
            ("x-forwarded-for", "198.51.100.1"),
            ("x-forwarded-uri", "/forged"),
            ("sec-websocket-protocol", "v4.channel.k8s.io, base64url.bearer.authorization.k8s.io.c2VjcmV0"),
            ("upgrade", "h2c"),
            ("cookie", "a=b"),
            ("cookie", "c=d"),
            ("content-length", "7"),
            ("transfer-encoding", "chunked"),
        ]);
        let passed = forward_request_headers(sent, "192.0.2.7".parse().ok(), "/api/v1/x/proxy/y");
        let wanted = [
            "accept: text/html",
            "cookie: a=b; c=d",
            "sec-websocket-protocol: v4.channel.k8s.io",
            "x-forwarded-for: 198.51.100.1, 192.0.2.7",
            "x-forwarded-uri: /api/v1/x/proxy/y",
        ];
        assert_eq!(text(&passed), wanted, "no upgrade either, since the connection does not say so");
        let sent = headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        let passed = text(&forward_request_headers(sent, None, "/"));
        assert_eq!(passed, ["connection: Upgrade", "upgrade: websocket", "x-forwarded-uri: /"]);
    }

    #[test]
    fn response_headers_are_filtered() {
        let reply = || {
            headers(&[
                ("connection", "upgrade, close, x-own"),
                ("x-own", "1"),
                ("upgrade", "websocket"),
                ("access-control-allow-origin", "*"),
                ("set-cookie", "a=b"),
                ("set-cookie", "c=d"),
                ("transfer-encoding", "chunked"),
            ])
        };
        let passed = text(&forward_response_headers(reply(), StatusCode::OK));
        assert_eq!(passed, ["set-cookie: a=b", "set-cookie: c=d"]);
        let passed = text(&forward_response_headers(reply(), StatusCode::SWITCHING_PROTOCOLS));
        assert_eq!(
            passed,
            ["connection: Upgrade", "set-cookie: a=b", "set-cookie: c=d", "upgrade: websocket"]
        );
    }

    #[test]
    fn redirects_stay_below_the_proxy() {
        let redirects = Redirects { backend: "10.42.0.7:80", host: "api:6443", prefix: "/p/proxy" };
        let table = [
            ("/login", "/p/proxy/login"),
            ("/login/?next=//x#y", "/p/proxy/login/?next=//x#y"),
            ("http://10.42.0.7:80/login", "/p/proxy/login"),
            ("//10.42.0.7:80/a/", "/p/proxy/a/"),
            ("https://api:6443/a", "/p/proxy/a"),
            ("http://10.42.0.7:80/p/proxy/a", "/p/proxy/a"),
            ("/p/proxy?a", "/p/proxy?a"),
            ("/p/proxyother", "/p/proxy/p/proxyother"),
            ("https://example.org/a", "https://example.org/a"),
            ("http://10.42.0.7:80", "http://10.42.0.7:80"),
            ("next", "next"),
            ("../up", "../up"),
            ("?page=//2", "?page=//2"),
            ("mailto:a", "mailto:a"),
            ("", ""),
        ];
        for (location, wanted) in table {
            let mut response = headers(&[("location", location)]);
            redirects.rewrite(&mut response);
            assert_eq!(response[LOCATION], wanted, "{location}");
        }
    }
}
