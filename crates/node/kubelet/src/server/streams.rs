//! exec, attach and port-forward: gets a streaming URL from the runtime, and relays bytes between it and the client.
//!
//! The protocol (SPDY or WebSocket, and its subprotocol) is negotiated by those two and is not inspected. The request
//! is already authorized.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;

use api_client::http_connection::{self, ClientConnection};
use cri::messages::{AttachRequest, ExecRequest, PortForwardRequest};
use futures::FutureExt;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, UPGRADE};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use rustls::pki_types::ServerName;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsConnector;
use transport::relay::relay;
use transport::stream::Stream;

use super::idle::{self, Observed};
use super::{Body, ServerState, text};
use crate::lifecycle::State;
use crate::log_reader::form;
use crate::pod::{find_container, full_name, uid};
use crate::runtime::{Runtime, StreamRequest};

/// The limit on open streams; further ones are rejected.
const MAX_STREAMS: usize = 1024;
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on the runtime's error body that is passed on.
const MAX_ERROR_BYTES: usize = 10 << 10;

type ErrorResponse = (StatusCode, String);

pub(crate) fn limiter() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_STREAMS))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    Exec,
    Attach,
    PortForward,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamTarget<'a> {
    what: StreamKind,
    namespace: &'a str,
    pod: &'a str,
    uid: Option<&'a str>,
    container: &'a str,
}

impl<'a> StreamTarget<'a> {
    pub fn of(path: &[&'a str]) -> Option<StreamTarget<'a>> {
        let (kind, rest) = path.split_first()?;
        let (what, of_container) = match *kind {
            "exec" => (StreamKind::Exec, true),
            "attach" => (StreamKind::Attach, true),
            "portForward" => (StreamKind::PortForward, false),
            _ => return None,
        };
        let (owner, container) = match rest.split_last() {
            Some((container, owner)) if of_container => (owner, *container),
            _ => (rest, ""),
        };
        let (namespace, pod, uid) = match *owner {
            [namespace, pod] => (namespace, pod, None),
            [namespace, pod, uid] => (namespace, pod, Some(uid)),
            _ => return None,
        };
        Some(StreamTarget { what, namespace, pod, uid, container })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Options {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
    command: Vec<String>,
    ports: Vec<i32>,
}

impl Options {
    fn parse(query: &str) -> Result<Options, ErrorResponse> {
        let mut options = Options::default();
        for (key, value) in form(query) {
            let set = value == "1" || value == "true";
            match key.as_str() {
                "input" | "stdin" => options.stdin |= set,
                "output" | "stdout" => options.stdout |= set,
                "error" | "stderr" => options.stderr |= set,
                "tty" => options.tty |= set,
                "command" => options.command.push(value),
                "port" | "ports" => {
                    for port in value.split(',') {
                        let number = port.parse::<u16>().ok().filter(|port| *port > 0);
                        let number = number
                            .ok_or_else(|| (StatusCode::BAD_REQUEST, format!("invalid port {port:?}")))?;
                        options.ports.push(i32::from(number));
                    }
                }
                _ => {}
            }
        }
        Ok(options)
    }

    /// A terminal has one output.
    fn with_tty(mut self, tty: bool) -> Result<Options, ErrorResponse> {
        self.tty = tty;
        self.stderr &= !tty;
        if self.stdin || self.stdout || self.stderr {
            return Ok(self);
        }
        Err((StatusCode::BAD_REQUEST, "you must specify at least 1 of stdin, stdout, stderr".to_owned()))
    }
}

pub(super) async fn serve(
    source: &ServerState,
    wanted: StreamTarget<'_>,
    mut request: Request<Incoming>,
) -> Response<Body> {
    if !matches!(*request.method(), Method::GET | Method::POST) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }
    let client = request.extensions_mut().remove::<OnUpgrade>();
    match begin(source, wanted, request, client).await {
        Ok(response) => response,
        Err((status, detail)) => {
            let mut response = text(status, detail);
            // Bytes that follow the failed upgrade must not be read as the next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
    }
}

async fn begin(
    source: &ServerState,
    wanted: StreamTarget<'_>,
    request: Request<Incoming>,
    client: Option<OnUpgrade>,
) -> Result<Response<Body>, ErrorResponse> {
    let failed = |detail: String| (StatusCode::INTERNAL_SERVER_ERROR, detail);
    let requested = stream_request(source, wanted, request.uri().query().unwrap_or_default())?;
    let client = client.filter(|_| request.headers().contains_key(UPGRADE));
    let client = client.ok_or((StatusCode::BAD_REQUEST, "Upgrade request required".to_owned()))?;
    let place = source.streams.clone().try_acquire_owned();
    let place = place.map_err(|_| (StatusCode::TOO_MANY_REQUESTS, "too many streams".to_owned()))?;
    let written_to = match &requested {
        StreamRequest::Exec(command) if command.stdin => Some(command.container_id.clone()),
        _ => None,
    };
    let url = source.runtime.open_stream(requested).await.map_err(|error| failed(error.to_string()))?;
    let url = streaming_url(&url).map_err(|error| {
        failed(format!("invalid streaming URL {url:?} from the container runtime: {error}"))
    })?;
    let beginning = tokio::time::timeout(DIAL_TIMEOUT, dial(&url, request)).await;
    let dialled = beginning
        .map_err(|_| failed("timed out connecting to the container runtime's streaming server".to_owned()))?;
    let (response, runtime) = dialled.map_err(|error| failed(format!("error dialing backend: {error}")))?;
    if let Some(runtime) = runtime {
        let releasing = release(source.runtime.clone(), written_to);
        let idle_timeout = source.stream_idle_timeout;
        let carrying = async move {
            tokio::select! {
                // First, so that it subscribes before the process can exit.
                biased;
                () = releasing => {}
                () = carry(client, runtime, place, idle_timeout) => {}
            }
        };
        drop(
            source
                .context
                .tasks
                .spawn_boxed(source.context.shutdown.clone().run_until_cancelled_owned(carrying)),
        );
    }
    Ok(response)
}

fn stream_request(
    source: &ServerState,
    wanted: StreamTarget<'_>,
    query: &str,
) -> Result<StreamRequest, ErrorResponse> {
    let none = || (StatusCode::NOT_FOUND, "pod does not exist".to_owned());
    let failed = |detail: String| (StatusCode::INTERNAL_SERVER_ERROR, detail);
    let found = source.find_pod(wanted.namespace, wanted.pod).ok_or_else(none)?;
    if wanted.uid.is_some_and(|wanted| wanted != uid(&found)) {
        return Err(none());
    }
    let options = Options::parse(query)?;
    let seen = source.workers.observed(&found).map(|seen| seen.borrow().clone());
    if wanted.what == StreamKind::PortForward {
        let sandbox = seen.as_ref().and_then(|seen| seen.active()).map(|sandbox| sandbox.id.clone());
        let missing = || failed(format!("failed to find sandboxID for pod {}", full_name(&found)));
        let pod_sandbox_id = sandbox.ok_or_else(missing)?;
        return Ok(StreamRequest::PortForward(PortForwardRequest { pod_sandbox_id, port: options.ports }));
    }
    let running = seen.as_ref().and_then(|seen| seen.newest(wanted.container));
    let running = running.filter(|container| container.state == State::Running);
    let missing = || failed(format!("container not found ({:?})", wanted.container));
    let container_id = running.ok_or_else(missing)?.id.clone();
    if wanted.what == StreamKind::Attach {
        // The process has a terminal or not, whatever the client thinks.
        let tty = has_tty(&found, wanted.container);
        let Options { stdin, stdout, stderr, tty, .. } = options.with_tty(tty)?;
        return Ok(StreamRequest::Attach(AttachRequest { container_id, stdin, tty, stdout, stderr }));
    }
    let tty = options.tty;
    let Options { stdin, stdout, stderr, tty, command, .. } = options.with_tty(tty)?;
    Ok(StreamRequest::Exec(ExecRequest { container_id, cmd: command, tty, stdin, stdout, stderr }))
}

fn has_tty(pod: &Pod, container: &str) -> bool {
    find_container(pod, container).and_then(|container| container.tty).unwrap_or(false)
}

/// Parses the runtime's URL. That of cri-dockerd has no scheme, and by default the address of all interfaces.
fn streaming_url(text: &str) -> anyhow::Result<Uri> {
    let (scheme, rest) = text.split_once("//").context("it has no host")?;
    let scheme = match scheme {
        "" | "http:" => "http",
        "https:" => "https",
        _ => bail!("the scheme must be http or https"),
    };
    let port = ["[::]:", "0.0.0.0:", ":"].into_iter().find_map(|any| rest.strip_prefix(any));
    let (host, rest) = port.map_or(("", rest), |port| ("127.0.0.1:", port));
    Ok(format!("{scheme}://{host}{rest}").parse()?)
}

/// As upstream, the certificate is not verified: runtimes sign their own, and the address came from the CRI socket.
async fn connect(
    authority: &Authority,
    tls: bool,
) -> Result<Stream, Box<dyn std::error::Error + Send + Sync>> {
    let port = authority.port_u16().unwrap_or(if tls { 443 } else { 80 });
    let host = authority.host().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    if !tls {
        return Ok(Box::new(stream));
    }
    let config = api_client::connect::any_certificate()?;
    let name = ServerName::try_from(host.to_owned())?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}

/// Forwards the request to the runtime. Returns its response, and the connection if it was upgraded.
async fn dial(
    url: &Uri,
    request: Request<Incoming>,
) -> Result<(Response<Body>, Option<Upgraded>), Box<dyn std::error::Error + Send + Sync>> {
    let authority = url.authority().context("the streaming URL has no host")?;
    let stream = connect(authority, url.scheme_str() == Some("https")).await?;
    let ClientConnection { mut sender, driver } =
        http_connection::handshake(stream, http1::Builder::new()).await?;
    // It completes once the response has arrived, and must not be polled again.
    let mut connection = pin!(driver.fuse());
    let mut response = pin!(sender.send_request(passed_on(url, authority, request)?));
    let mut response = tokio::select! {
        response = response.as_mut() => response?,
        ended = connection.as_mut() => { ended?; response.await? }
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let upgrade = hyper::upgrade::on(&mut response);
        let mut upgrade = pin!(upgrade);
        let upgraded = tokio::select! {
            upgraded = upgrade.as_mut() => upgraded?,
            ended = connection.as_mut() => { ended?; upgrade.await? }
        };
        return Ok((agreed(response.headers().clone()), Some(upgraded)));
    }
    let (parts, body) = response.into_parts();
    let mut reading = pin!(Limited::new(body, MAX_ERROR_BYTES).collect());
    let body = tokio::select! {
        body = reading.as_mut() => body?,
        ended = connection.as_mut() => { ended?; reading.await? }
    };
    Ok((refused(parts.status, &parts.headers, body.to_bytes()), None))
}

/// The request for the runtime, without a body or credentials.
fn passed_on(
    url: &Uri,
    authority: &Authority,
    request: Request<Incoming>,
) -> Result<Request<Empty<Bytes>>, http::Error> {
    let (parts, _) = request.into_parts();
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut passed = Request::builder().method(parts.method).uri(path).body(Empty::new())?;
    *passed.headers_mut() = parts.headers;
    let headers = passed.headers_mut();
    for name in [AUTHORIZATION, CONTENT_LENGTH] {
        headers.remove(name);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(HOST, HeaderValue::from_str(authority.as_str())?);
    Ok(passed)
}

fn agreed(headers: HeaderMap) -> Response<Body> {
    let mut response = text(StatusCode::SWITCHING_PROTOCOLS, "");
    *response.body_mut() = Empty::new().map_err(|never| match never {}).boxed_unsync();
    *response.headers_mut() = headers;
    response
}

fn refused(status: StatusCode, headers: &HeaderMap, detail: Bytes) -> Response<Body> {
    // Never a redirect, and never what looks like success.
    let status = if status.as_u16() < 400 { StatusCode::BAD_GATEWAY } else { status };
    let mut response = text(status, "");
    *response.body_mut() = Full::new(detail).map_err(|never| match never {}).boxed_unsync();
    if let Some(media) = headers.get(CONTENT_TYPE) {
        response.headers_mut().insert(CONTENT_TYPE, media.clone());
    }
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Unblocks the exec processes of a container that gets stdin. Never returns.
async fn release(runtime: Arc<dyn Runtime>, container: Option<String>) {
    if let Some(container) = container
        && let Err(error) = runtime.release_commands(&container).await
        && !error.is_unimplemented()
    {
        tracing::warn!(%error, container, "failed to watch exec processes; the client may not receive the exit status");
    }
    std::future::pending().await
}

/// Relays bytes both ways until one side closes, then flushes. An idle stream is closed.
async fn carry(
    client: OnUpgrade,
    runtime: Upgraded,
    place: OwnedSemaphorePermit,
    idle_timeout: Option<Duration>,
) {
    let client = match client.await {
        Ok(client) => TokioIo::new(client),
        Err(error) => {
            return tracing::debug!(%error, "the client disconnected before the stream was upgraded");
        }
    };
    let activity = Notify::new();
    let client = Observed { connection: client, activity: &activity };
    tokio::select! {
        outcome = relay(client, TokioIo::new(runtime)) => if let Err(error) = outcome {
            tracing::debug!(%error, "stream closed with an error");
        },
        () = idle::expired(&activity, idle_timeout) => tracing::debug!("closed an idle stream"),
    }
    drop(place);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_with_and_without_uid() {
        type Found<'a> = Option<(StreamKind, Option<&'a str>, &'a str)>;
        let table: [(&[&str], Found<'_>); 9] = [
            (&["exec", "ns", "p", "c"], Some((StreamKind::Exec, None, "c"))),
            (&["exec", "ns", "p", "u", "c"], Some((StreamKind::Exec, Some("u"), "c"))),
            (&["attach", "ns", "p", "c"], Some((StreamKind::Attach, None, "c"))),
            (&["portForward", "ns", "p"], Some((StreamKind::PortForward, None, ""))),
            (&["portForward", "ns", "p", "u"], Some((StreamKind::PortForward, Some("u"), ""))),
            (&["exec", "ns", "p"], None),
            (&["exec", "ns", "p", "u", "c", "x"], None),
            (&["portForward", "ns"], None),
            (&["run", "ns", "p", "c"], None),
        ];
        for (path, wanted) in table {
            let found = StreamTarget::of(path).map(|found| (found.what, found.uid, found.container));
            assert_eq!(found, wanted, "{path:?}");
        }
    }

    #[test]
    fn options_in_the_kubelets_names() {
        let query = "input=1&output=1&error=1&command=sh&command=-c&command=a+%26+b&tty=0&port=80,81";
        let options = Options::parse(query).expect("options").with_tty(false).expect("streams");
        assert!(options.stdin && options.stdout && options.stderr && !options.tty);
        assert_eq!(
            (options.command, options.ports),
            (vec!["sh".into(), "-c".into(), "a & b".into()], vec![80, 81])
        );
        let both =
            Options::parse("error=1&output=1&tty=1").expect("options").with_tty(true).expect("streams");
        assert!(both.tty && both.stdout && !both.stderr, "a terminal has one output");
        let none = Options::parse("tty=1").expect("options").with_tty(true).expect_err("no stream");
        assert_eq!(none.1, "you must specify at least 1 of stdin, stdout, stderr");
        for port in ["0", "65536", "x", ""] {
            assert!(Options::parse(&format!("port={port}")).is_err(), "{port}");
        }
    }

    #[test]
    fn streaming_urls_of_all_runtimes_are_understood() {
        for (given, expected) in [
            ("http://127.0.0.1:4000/exec/t", Some("http://127.0.0.1:4000/exec/t")),
            ("https://[::1]:4000/exec/t", Some("https://[::1]:4000/exec/t")),
            ("//127.0.0.1:4000/cri/exec/t", Some("http://127.0.0.1:4000/cri/exec/t")),
            ("//[::]:4000/cri/exec/t", Some("http://127.0.0.1:4000/cri/exec/t")),
            ("/cri/exec/t", None),
            ("unix:///run/stream.sock", None),
        ] {
            assert_eq!(streaming_url(given).ok().map(|url| url.to_string()).as_deref(), expected, "{given}");
        }
    }
}
