//! HTTP requests for probes and hooks. As upstream, certificates are not verified: the address is the pod's own.
//! Redirects are followed on the same host only.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use component::http_connection::{self, ClientConnection};
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use k8s_openapi::api::core::v1::HTTPGetAction;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use transport::stream::Stream;

use super::{Outcome, join, words};

/// A response's body is read up to here, for the event.
const MAX_BODY_BYTES: usize = 10 << 10;
/// Requests for one probe, including those for redirects.
const MAX_REQUESTS: usize = 10;
/// Go's error for a server that does not speak TLS.
const NOT_TLS: &str = "http: server gave HTTP response to HTTPS client";

#[derive(Debug, Clone)]
pub(crate) struct HttpTarget {
    tls: bool,
    host: String,
    port: u16,
    path: String,
    headers: Vec<(String, String)>,
}

struct Response {
    status: u16,
    location: Option<String>,
    body: Vec<u8>,
}

impl HttpTarget {
    /// From a spec; the pod's address where it names no host.
    pub fn of(get: &HTTPGetAction, pod_ip: &str, port: u16, agent: &str) -> Self {
        let headers = get.http_headers.iter().flatten();
        let mut headers: Vec<_> = headers.map(|header| (header.name.clone(), header.value.clone())).collect();
        let agent = format!("{agent}/1.37");
        for (name, value) in [("User-Agent", agent.as_str()), ("Accept", "*/*"), ("Connection", "close")] {
            if !headers.iter().any(|(known, _)| known.eq_ignore_ascii_case(name)) {
                headers.push((name.to_owned(), value.to_owned()));
            }
        }
        // An empty value removes one of these headers.
        let is_removable = |name: &str| ["accept", "user-agent", "host"].contains(&&*name.to_lowercase());
        headers.retain(|(name, value)| !value.is_empty() || !is_removable(name));
        Self {
            tls: get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
            host: get.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| pod_ip.to_owned()),
            port,
            path: absolute(&escape(get.path.as_deref().unwrap_or_default())),
            headers,
        }
    }

    fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    fn url(&self) -> String {
        format!("{}://{}{}", self.scheme(), join(&self.host, self.port), self.path)
    }

    /// The request that a `Location` header leads to; `None` if that is on another host.
    fn redirected(&self, location: &str) -> Result<Option<Self>, String> {
        let mut location = escape(location);
        if location.starts_with("//") {
            location = format!("{}:{location}", self.scheme());
        }
        if !location.split(['/', '?']).next().is_some_and(|first| first.ends_with(':')) {
            return Ok(Some(Self { path: resolve(&self.path, &location), ..self.clone() }));
        }
        let uri: Uri = location
            .parse()
            .map_err(|error| format!("failed to parse Location header {location:?}: {error}"))?;
        if uri.host().map(|host| host.trim_matches(['[', ']'])) != Some(self.host.as_str()) {
            return Ok(None);
        }
        let (tls, default_port) = match uri.scheme_str().unwrap_or_default() {
            "http" => (false, 80),
            "https" => (true, 443),
            other => return Err(format!("unsupported protocol scheme {other:?}")),
        };
        let path = absolute(uri.path_and_query().map_or("", |path| path.as_str()));
        let mut next = Self { tls, port: uri.port_u16().unwrap_or(default_port), path, ..self.clone() };
        // As in Go, a custom Host header is kept for relative redirects only.
        next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        Ok(Some(next))
    }
}

/// Drops the fragment, and percent-encodes what cannot be in a request line.
fn escape(reference: &str) -> String {
    let bytes = reference.bytes().take_while(|byte| *byte != b'#');
    let escaped = bytes.map(|byte| match byte {
        ..=b' ' | b'"' | b'<' | b'>' | b'`' | 0x7f.. => format!("%{byte:02X}"),
        _ => char::from(byte).to_string(),
    });
    escaped.collect()
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Resolves a relative reference against a path (RFC 3986, section 5.2).
fn resolve(base: &str, reference: &str) -> String {
    let (path, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
    let base = base.split('?').next().unwrap_or(base);
    let merged = match path {
        "" => base.to_owned(),
        _ if path.starts_with('/') => path.to_owned(),
        _ => format!("{}/{path}", base.rsplit_once('/').map_or("", |(directory, _)| directory)),
    };
    let mut segments = Vec::new();
    for segment in merged.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            _ => segments.push(segment),
        }
    }
    if merged.ends_with("/.") || merged.ends_with("/..") {
        segments.push("");
    }
    format!("/{}{query}", segments.join("/"))
}

/// Probes once. 200 to 399 is success; a redirect that was not followed also gives a warning.
pub(crate) async fn http(target: &HttpTarget, limit: Duration) -> Outcome {
    match get(target, limit).await {
        Ok(Response { status: 200..300, .. }) => Outcome::Success,
        Ok(Response { status: 300..400, body, .. }) => {
            let body = String::from_utf8_lossy(&body);
            Outcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
        }
        Ok(Response { status, .. }) => {
            Outcome::Failure(format!("HTTP probe failed with statuscode: {status}"))
        }
        Err(words) => Outcome::Failure(words),
    }
}

/// Sends a hook's request; any status counts as success. As upstream, an HTTPS request to a plain HTTP server is repeated
/// without TLS and without its `Authorization` header. Returns the note about that for an event.
pub(crate) async fn reach(target: &HttpTarget, limit: Duration) -> Result<Option<String>, String> {
    let began = tokio::time::Instant::now();
    let error = match get(target, limit).await {
        Ok(_) => return Ok(None),
        Err(error) if target.tls && error.ends_with(NOT_TLS) => error,
        Err(error) => return Err(error),
    };
    let mut plain = HttpTarget { tls: false, ..target.clone() };
    plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
    get(&plain, limit.saturating_sub(began.elapsed())).await.map_err(|_| error)?;
    let address = join(&target.host, target.port);
    Ok(Some(format!(
        "request to HTTPS lifecycle hook {address} got HTTP response, retry with HTTP succeeded"
    )))
}

async fn get(target: &HttpTarget, limit: Duration) -> Result<Response, String> {
    let mut target = target.clone();
    let response = tokio::time::timeout(limit, follow(&mut target)).await.unwrap_or_else(|_| {
        Err("context deadline exceeded (Client.Timeout exceeded while awaiting headers)".to_owned())
    });
    response.map_err(|reason| format!("Get {:?}: {reason}", target.url()))
}

/// Follows redirects, leaving the last request in `target`.
async fn follow(target: &mut HttpTarget) -> Result<Response, String> {
    for _ in 0..MAX_REQUESTS {
        let response = send(target).await?;
        let location =
            response.location.as_deref().filter(|_| matches!(response.status, 301..=303 | 307 | 308));
        match location.map(|location| target.redirected(location)).transpose()?.flatten() {
            Some(next) => *target = next,
            None => return Ok(response),
        }
    }
    Err(format!("stopped after {MAX_REQUESTS} redirects"))
}

async fn send(target: &HttpTarget) -> Result<Response, String> {
    let address = join(&target.host, target.port);
    let stream = TcpStream::connect(&address)
        .await
        .map_err(|error| format!("dial tcp {address}: connect: {}", words(&error)))?;
    if !target.tls {
        return exchange(Box::new(stream), target).await;
    }
    let name = ServerName::try_from(target.host.clone()).map_err(|error| error.to_string())?;
    let config = super::tls::unauthenticated_config().map_err(|error| error.to_string())?;
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.map_err(|error| {
        match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
                NOT_TLS.to_owned()
            }
            _ => error.to_string(),
        }
    })?;
    exchange(Box::new(stream), target).await
}

async fn exchange(stream: Stream, target: &HttpTarget) -> Result<Response, String> {
    let mut builder = http1::Builder::new();
    // As Go's client does. Health endpoints are often written by hand, and tested only against that.
    builder
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true);
    let ClientConnection { mut sender, driver } =
        http_connection::handshake(stream, builder).await.map_err(|error| error.to_string())?;
    let mut request = Request::get(&target.path);
    if !target.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        request = request.header("Host", join(&target.host, target.port));
    }
    for (name, value) in &target.headers {
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
    let reply = async {
        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let status = response.status().as_u16();
        let location = response.headers().get(http::header::LOCATION).filter(|value| !value.is_empty());
        let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        // Read the body, up to the limit: closing early makes some servers log errors.
        let (mut frames, mut body) = (response.into_body(), Vec::new());
        while body.len() < MAX_BODY_BYTES {
            match frames.frame().await {
                Some(Ok(frame)) => body.extend(frame.data_ref().into_iter().flatten()),
                Some(Err(error)) => {
                    tracing::trace!(%error, "failed to read the body of a probe's response");
                    break;
                }
                None => break,
            }
        }
        body.truncate(MAX_BODY_BYTES);
        Ok(Response { status, location, body })
    };
    tokio::pin!(reply);
    tokio::select! {
        result = &mut reply => result,
        result = driver => match result {
            // The response may still be buffered when the connection closes.
            Ok(()) => reply.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// `/to?LOCATION` redirects, `/loop` redirects to itself, `/a%20b` and `/sloppy` are healthy and everything else fails.
    async fn serve(listener: TcpListener) {
        loop {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }
            let request = String::from_utf8(request).expect("text");
            let path = request.split(' ').nth(1).expect("a path");
            let head = match path.strip_prefix("/to?").or((path == "/loop").then_some(path)) {
                Some(location) => format!("302 Found\r\nLocation: {location}"),
                None if path == "/a%20b" => "200 OK".to_owned(),
                None if path == "/sloppy" && request.contains("\r\nHost: ") => {
                    "200 OK\r\nA : 1\r\nB: 2\r\n 3".to_owned()
                }
                None => "500 Failed".to_owned(),
            };
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 4\r\n\r\nbody");
            stream.write_all(response.as_bytes()).await.expect("sent");
        }
    }

    #[tokio::test]
    async fn an_https_hook_falls_back_to_http_without_its_credentials() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = async {
            let (mut handshake, _) = listener.accept().await.expect("a connection");
            handshake.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("sent");
            let ((mut stream, _), mut request) = (listener.accept().await.expect("a retry"), Vec::new());
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }
            stream.write_all(b"HTTP/1.1 500 Failed\r\nContent-Length: 0\r\n\r\n").await.expect("sent");
            String::from_utf8(request).expect("text")
        };
        let headers = [("Authorization", "secret"), ("X-Kept", "kept")];
        let headers = headers.map(|(name, value)| serde_json::json!({"name": name, "value": value}));
        let get = serde_json::json!({"scheme": "HTTPS", "port": port, "httpHeaders": headers});
        let target = HttpTarget::of(
            &serde_json::from_value(get).expect("an action"),
            "127.0.0.1",
            port,
            "kube-lifecycle",
        );
        let hook =
            async { reach(&target, Duration::from_secs(600)).await.expect("reached").expect("a note") };
        let (request, note) = tokio::join!(server, hook);
        assert!(note.ends_with("retry with HTTP succeeded"), "{note}");
        assert!(request.contains("kept") && !request.contains("secret"), "{request}");
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let failed = || Outcome::Failure("HTTP probe failed with statuscode: 500".to_owned());
        let cases = [
            ("a b".to_owned(), Outcome::Success),
            ("/sloppy".to_owned(), Outcome::Success),
            ("/to?x/../a%20b".to_owned(), Outcome::Success),
            ("/to?/ill".to_owned(), failed()),
            (format!("/to?http://127.0.0.1:{port}/ill"), failed()),
            (
                format!("/to?//localhost:{port}/ill"),
                Outcome::Warning("Probe terminated redirects, Response body: body".to_owned()),
            ),
            (
                "/loop".to_owned(),
                Outcome::Failure(format!("Get \"http://127.0.0.1:{port}/loop\": stopped after 10 redirects")),
            ),
        ];
        let probes = async {
            for (path, expected) in cases {
                let get = HTTPGetAction { path: Some(path.clone()), ..HTTPGetAction::default() };
                let target = HttpTarget::of(&get, "127.0.0.1", port, "kube-probe");
                assert_eq!(http(&target, Duration::from_secs(600)).await, expected, "{path}");
            }
        };
        tokio::select! {
            () = serve(listener) => unreachable!("the server runs until it is dropped"),
            () = probes => {}
        }
    }
}
