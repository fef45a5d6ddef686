//! HTTP requests for probes and hooks. As upstream, certificates are not verified: the address is the pod's own.
//! Redirects are followed on the same host only.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::go_text::join_host_port;
use api_machinery::query::has_valid_escapes;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty, Full};
use http_client::redirect::{self, Location, escape_reference};
use http_connection::ClientConnection;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::HTTPGetAction;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use transport::stream::Stream;

use super::write_first::WriteFirst;
use super::{Outcome, describe_io_error};

/// A response's body is read up to here, for the event.
const MAX_BODY_BYTES: usize = 10 << 10;
/// Requests for one probe, including those for redirects.
const MAX_REQUESTS: usize = 10;
/// Go limits only the size of a response's headers; hyper's default is 100 of them.
const MAX_HEADERS: usize = 2000;

/// A request that got no response, as Go's client reports it.
#[derive(Debug, thiserror::Error)]
#[error("Get {url:?}: {cause}")]
pub(crate) struct GetError {
    url: String,
    cause: HttpError,
}

#[derive(Debug, thiserror::Error)]
enum HttpError {
    #[error("dial tcp {address}: connect: {}", describe_io_error(cause))]
    Connect { address: String, cause: std::io::Error },
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error("failed to parse Location header {location:?}: {cause}")]
    InvalidLocation { location: String, cause: http::uri::InvalidUri },
    #[error("unsupported protocol scheme {0:?}")]
    UnsupportedScheme(String),
    #[error("stopped after {MAX_REQUESTS} redirects")]
    TooManyRedirects,
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    TlsConfig(#[from] rustls::Error),
    #[error(transparent)]
    TlsHandshake(std::io::Error),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
}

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
    /// The time ran out after the headers had arrived.
    is_body_late: bool,
}

/// Runs a connection while it is polled. It never completes: errors reach the request or its body.
pub(super) type Driver = BoxFuture<'static, std::convert::Infallible>;

impl HttpTarget {
    /// From a spec; the pod's address where it names no host.
    pub fn of(get: &HTTPGetAction, pod_ip: &str, port: u16, agent: &str) -> Self {
        let headers = get.http_headers.iter().flatten();
        let mut headers: Vec<_> = headers.map(|header| (header.name.clone(), header.value.clone())).collect();
        // The request has no body, whatever the spec says about one.
        headers.retain(|(name, _)| !["content-length", "transfer-encoding"].contains(&&*name.to_lowercase()));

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
            path: request_target(get.path.as_deref().unwrap_or_default()),
            headers,
        }
    }

    fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    fn url(&self) -> String {
        format!("{}://{}{}", self.scheme(), join_host_port(&self.host, self.port), self.path)
    }

    /// The request that a `Location` header leads to; `None` if that is on another host.
    fn redirected(&self, location: &str) -> Result<Option<Self>, HttpError> {
        let location = match redirect::resolve(self.scheme(), &self.path, location) {
            Location::Path(path) => return Ok(Some(Self { path, ..self.clone() })),
            Location::Url(url) => url,
        };

        let uri: Uri = location.parse().map_err(|cause| HttpError::InvalidLocation { location, cause })?;
        if uri.host().map(|host| host.trim_matches(['[', ']'])) != Some(self.host.as_str()) {
            return Ok(None);
        }

        let (tls, default_port) = match uri.scheme_str().unwrap_or_default() {
            "http" => (false, 80),
            "https" => (true, 443),
            other => return Err(HttpError::UnsupportedScheme(other.to_owned())),
        };
        let path = with_leading_slash(uri.path_and_query().map_or("", |path| path.as_str()));
        let mut next = Self { tls, port: uri.port_u16().unwrap_or(default_port), path, ..self.clone() };
        // As in Go, a custom Host header is kept for relative redirects only.
        next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        Ok(Some(next))
    }
}

/// The path and query for a spec's `path`, which upstream's `formatURL` parses as a URL.
fn request_target(path: &str) -> String {
    let (before_query, query) = path.split_at(path.find(['?', '#']).unwrap_or(path.len()));
    if !has_valid_escapes(before_query) {
        // It is no URL, so all of it is the path.
        let literal = path.replace('%', "%25").replace('?', "%3F").replace('#', "%23");
        return with_leading_slash(&escape_reference(&literal));
    }

    // A scheme and a host are replaced, so `http://localhost/healthz` works.
    let mut target = without_scheme_and_host(before_query).to_owned();
    // Strict servers such as Tomcat refuse these characters in a path.
    for character in ['{', '}', '|', '^', '\\'] {
        target = target.replace(character, &format!("%{:02X}", u32::from(character)));
    }
    with_leading_slash(&escape_reference(&(target + query)))
}

fn without_scheme_and_host(url: &str) -> &str {
    let is_scheme = |text: &str| {
        text.strip_suffix(':').is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_alphabetic()))
    };
    match url.split_once("//") {
        Some((scheme, rest)) if is_scheme(scheme) || (scheme.is_empty() && !rest.starts_with('/')) => {
            rest.find('/').map_or("", |slash| &rest[slash..])
        }
        _ => url,
    }
}

fn with_leading_slash(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Probes once. As in upstream's `DoHTTPProbe`, 200 to 399 is success; a redirect that was not followed also gives a warning.
pub(crate) async fn probe_http(target: &HttpTarget, timeout: Duration) -> Outcome {
    match get(target, timeout).await {
        // As upstream, this is no verdict: a slow page must not get a container killed.
        Ok(Response { is_body_late: true, .. }) => Outcome::Unknown(
            "context deadline exceeded (Client.Timeout or context cancellation while reading body)"
                .to_owned(),
        ),
        Ok(Response { status: 200..300, .. }) => Outcome::Success,
        Ok(Response { status: 300..400, body, .. }) => {
            let body = String::from_utf8_lossy(&body);
            Outcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
        }
        Ok(Response { status, .. }) => {
            Outcome::Failure(format!("HTTP probe failed with statuscode: {status}"))
        }
        Err(error) => Outcome::Failure(error.to_string()),
    }
}

/// Sends a hook's request; any status counts as success. As upstream, an HTTPS request to a plain HTTP server is repeated
/// without TLS and without its `Authorization` header. Returns the note about that for an event.
pub(crate) async fn send_hook_request(
    target: &HttpTarget,
    timeout: Duration,
) -> Result<Option<String>, GetError> {
    let began = Instant::now();
    let error = match get(target, timeout).await {
        Ok(_) => return Ok(None),
        Err(error) if target.tls && matches!(error.cause, HttpError::NotTls) => error,
        Err(error) => return Err(error),
    };

    let mut plain = HttpTarget { tls: false, ..target.clone() };
    plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
    get(&plain, timeout.saturating_sub(began.elapsed())).await.map_err(|_| error)?;

    let address = join_host_port(&target.host, target.port);
    Ok(Some(format!(
        "request to HTTPS lifecycle hook {address} got HTTP response, retry with HTTP succeeded"
    )))
}

async fn get(target: &HttpTarget, timeout: Duration) -> Result<Response, GetError> {
    let mut target = target.clone();
    let response = follow_redirects(&mut target, timeout).await;
    response.map_err(|cause| GetError { url: target.url(), cause })
}

/// Follows redirects, leaving the last request in `target`.
async fn follow_redirects(target: &mut HttpTarget, timeout: Duration) -> Result<Response, HttpError> {
    let began = Instant::now();
    let remaining = || timeout.saturating_sub(began.elapsed());
    for _ in 0..MAX_REQUESTS {
        let (response, driver) =
            tokio::time::timeout(remaining(), send(target)).await.map_err(|_| HttpError::Timeout)??;
        let response = read_response(response, driver, remaining()).await;

        if matches!(response.status, 301..=303 | 307 | 308)
            && let Some(location) = &response.location
            && let Some(next) = target.redirected(location)?
        {
            *target = next;
        } else {
            return Ok(response);
        }
    }
    Err(HttpError::TooManyRedirects)
}

async fn send(target: &HttpTarget) -> Result<(http::Response<Incoming>, Driver), HttpError> {
    let address = join_host_port(&target.host, target.port);
    let stream = TcpStream::connect(&address).await.map_err(|cause| HttpError::Connect { address, cause })?;
    if !target.tls {
        return send_http1(Box::new(stream), target).await;
    }

    let name = ServerName::try_from(target.host.clone())?;
    let mut config = super::tls::unauthenticated_config()?;
    // Some servers, such as those that also serve gRPC, speak only HTTP/2 or refuse a client without ALPN.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.map_err(handshake_error)?;

    let (_, session) = stream.get_ref();
    if session.alpn_protocol() == Some(b"h2") {
        send_http2(Box::new(stream), target).await
    } else {
        send_http1(Box::new(stream), target).await
    }
}

fn handshake_error(error: std::io::Error) -> HttpError {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => HttpError::NotTls,
        _ => HttpError::TlsHandshake(error),
    }
}

impl HttpTarget {
    /// A request with the spec's headers other than `Host`, whose value is returned beside it.
    fn request(&self) -> (http::request::Builder, String) {
        let mut request = Request::builder();
        let mut host = None;
        for (name, value) in &self.headers {
            if !name.eq_ignore_ascii_case("host") {
                request = request.header(name, value.as_bytes());
            } else if host.is_none() {
                host = Some(value.clone());
            }
        }
        (request, host.unwrap_or_else(|| join_host_port(&self.host, self.port)))
    }
}

async fn send_http1(
    stream: Stream,
    target: &HttpTarget,
) -> Result<(http::Response<Incoming>, Driver), HttpError> {
    let mut builder = http1::Builder::new();
    // As Go's client does. Health endpoints are often written by hand, and tested only against that.
    builder
        .title_case_headers(true)
        .max_headers(MAX_HEADERS)
        .ignore_invalid_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true);
    let ClientConnection { mut sender, driver } =
        http_connection::handshake(Box::new(WriteFirst::new(stream)), builder).await?;

    let (request, host) = target.request();
    let request = request.uri(&target.path).header("Host", host.into_bytes()).body(Empty::<Bytes>::new());
    let response = sender.send_request(request?);
    await_headers(response.boxed(), into_driver(driver)).await
}

async fn send_http2(
    stream: Stream,
    target: &HttpTarget,
) -> Result<(http::Response<Incoming>, Driver), HttpError> {
    let (mut sender, driver) = http2_handshake(stream).await?;
    let (request, host) = target.request();
    let request = request.uri(format!("https://{host}{}", target.path)).body(Full::default());
    let response = sender.send_request(request?);
    await_headers(response.boxed(), driver).await
}

pub(super) async fn http2_handshake(
    stream: Stream,
) -> hyper::Result<(http2::SendRequest<Full<Bytes>>, Driver)> {
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    Ok((sender, into_driver(connection)))
}

fn into_driver(connection: impl Future<Output = hyper::Result<()>> + Send + 'static) -> Driver {
    Box::pin(async move {
        if let Err(error) = connection.await {
            tracing::trace!(%error, "a probe's connection failed");
        }
        std::future::pending().await
    })
}

async fn await_headers(
    response: BoxFuture<'_, hyper::Result<http::Response<Incoming>>>,
    mut driver: Driver,
) -> Result<(http::Response<Incoming>, Driver), HttpError> {
    let response = tokio::select! {
        response = response => response?,
        never = &mut driver => match never {},
    };
    Ok((response, driver))
}

/// Reads the body, up to the limit: closing early makes some servers log errors.
async fn read_response(response: http::Response<Incoming>, driver: Driver, timeout: Duration) -> Response {
    let status = response.status().as_u16();
    let location = response.headers().get(http::header::LOCATION).filter(|value| !value.is_empty());
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());

    let mut frames = response.into_body();
    let mut body = Vec::new();
    let read_body = async {
        while body.len() < MAX_BODY_BYTES {
            match frames.frame().await {
                Some(Ok(frame)) => body.extend(frame.data_ref().into_iter().flatten()),
                // Unlike Go's, this TLS library reports an error when a server just closes the connection.
                Some(Err(error)) => {
                    return tracing::trace!(%error, "failed to read the body of a probe's response");
                }
                None => return,
            }
        }
    };

    let is_body_late = tokio::select! {
        read = tokio::time::timeout(timeout, read_body) => read.is_err(),
        never = driver => match never {},
    };
    body.truncate(MAX_BODY_BYTES);
    Response { status, location, body, is_body_late }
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
                    "200 OK\r\nA : 1\r\nB: 2\r\n 3\r\nServed by: me".to_owned()
                }
                None => "500 Failed".to_owned(),
            };
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 4\r\n\r\nbody");
            stream.write_all(response.as_bytes()).await.expect("sent");
        }
    }

    #[tokio::test]
    async fn an_https_hook_falls_back_to_http_without_its_credentials() {
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = async {
            let (mut handshake, _) = listener.accept().await.expect("a connection");
            handshake.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("sent");
            let (mut stream, _) = listener.accept().await.expect("a retry");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }
            stream.write_all(b"HTTP/1.1 500 Failed\r\nContent-Length: 0\r\n\r\n").await.expect("sent");
            String::from_utf8(request).expect("text")
        };
        let headers = [("Authorization", "secret"), ("X-Kept", "kept, as is é")];
        let headers = headers.map(|(name, value)| serde_json::json!({"name": name, "value": value}));
        let get = serde_json::json!({"scheme": "HTTPS", "port": port, "httpHeaders": headers});
        let target = HttpTarget::of(
            &serde_json::from_value(get).expect("an action"),
            "127.0.0.1",
            port,
            "kube-lifecycle",
        );
        let hook =
            async { send_hook_request(&target, Duration::MAX).await.expect("reached").expect("a note") };
        let (request, note) = tokio::join!(server, hook);
        assert!(note.ends_with("retry with HTTP succeeded"), "{note}");
        assert!(request.contains("kept, as is é") && !request.contains("secret"), "{request}");
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host() {
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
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
                assert_eq!(probe_http(&target, Duration::from_secs(600)).await, expected, "{path}");
            }
        };
        tokio::select! {
            () = serve(listener) => unreachable!("the server runs until it is dropped"),
            () = probes => {}
        }
    }

    #[test]
    fn a_path_is_read_as_go_reads_a_url() {
        for (path, expected) in [
            ("", "/"),
            ("healthz?a=%zz#b", "/healthz?a=%zz"),
            ("http://localhost:8080/health?full", "/health?full"),
            ("//host/health", "/health"),
            ("/a//b", "/a//b"),
            ("/to?http://b/c", "/to?http://b/c"),
            ("/100%?a", "/100%25%3Fa"),
            ("/{a}|%41?{b}", "/%7Ba%7D%7C%41?{b}"),
        ] {
            assert_eq!(request_target(path), expected, "{path}");
        }
    }

    /// Probes a server that sends this and keeps the connection open. Time passes once it has been sent.
    async fn probe_server_that_sends(response: &str) -> Outcome {
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }
            stream.write_all(response.as_bytes()).await.expect("sent");
            // The client shares this thread, and reads what has arrived before any timer fires.
            tokio::time::sleep(Duration::from_millis(50)).await;
            tokio::time::pause();
            std::future::pending().await
        };
        let target = HttpTarget::of(&HTTPGetAction::default(), "127.0.0.1", port, "kube-probe");
        tokio::select! {
            outcome = probe_http(&target, Duration::from_secs(600)) => outcome,
            outcome = server => outcome,
        }
    }

    #[tokio::test]
    async fn a_slow_body_is_no_failure() {
        let outcome = probe_server_that_sends("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nbegun").await;
        assert!(
            matches!(&outcome, Outcome::Unknown(error) if error.contains("while reading body")),
            "{outcome:?}"
        );
    }

    #[tokio::test]
    async fn a_response_may_have_many_headers() {
        let response = format!("HTTP/1.1 204 No Content\r\n{}\r\n", "Set-Cookie: a=b\r\n".repeat(150));
        assert_eq!(probe_server_that_sends(&response).await, Outcome::Success);
    }

    #[tokio::test]
    async fn a_server_that_speaks_only_http2_is_probed() {
        let identity = rcgen::generate_simple_self_signed(["pod".to_owned()]).expect("a certificate");
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let builder = transport::tls::TlsOptions::default().builder().expect("TLS").with_no_client_auth();
        let mut config =
            builder.with_single_cert(vec![identity.cert.der().clone()], key.into()).expect("a key");
        config.alpn_protocols = vec![b"h2".to_vec()];
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = async {
            let (stream, _) = listener.accept().await.expect("a connection");
            let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(stream).await.expect("TLS");
            let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
                let status = if request.uri() == "https://example.test/healthz" { 200 } else { 404 };
                http::Response::builder().status(status).body(Empty::<Bytes>::new())
            });
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder.serve_connection(TokioIo::new(stream), service).await
        };
        let get = serde_json::json!({"scheme": "HTTPS", "port": port, "path": "/healthz", "httpHeaders": [{"name": "Host", "value": "example.test"}]});
        let target =
            HttpTarget::of(&serde_json::from_value(get).expect("an action"), "127.0.0.1", port, "kube-probe");
        tokio::select! {
            outcome = probe_http(&target, Duration::from_secs(600)) => assert_eq!(outcome, Outcome::Success),
            ended = server => panic!("the connection ended: {ended:?}"),
        }
    }

    #[tokio::test]
    async fn a_server_may_respond_before_it_has_the_request() {
        let (client, mut server) = tokio::io::duplex(4096);
        server.write_all(b"HTTP/1.1 200 OK\n\nok").await.expect("sent");
        let target = HttpTarget::of(&HTTPGetAction::default(), "127.0.0.1", 80, "kube-probe");
        let (response, _) = send_http1(Box::new(client), &target).await.expect("a response");
        assert_eq!(response.status(), 200);
    }
}
