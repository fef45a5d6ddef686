//! exec, attach and port-forward: gets a streaming URL from the runtime, and relays bytes between it and the client.
//!
//! The protocol (SPDY or WebSocket, and its subprotocol) is negotiated by those two. Only a runtime's report that a forwarded
//! connection was reset is left out. The request is already authorized.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;

use cri::messages::{AttachRequest, ExecRequest, PortForwardRequest};
use futures::FutureExt;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, UPGRADE};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Full, Limited};
use http_connection::ClientConnection;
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
use super::{Body, ErrorResponse, ServerState, text_response};
use crate::rules::lifecycle::State;
use crate::rules::pod::{find_container, full_name, uid};
use crate::shared::log_reader::parse_query;
use crate::shared::runtime::{Runtime, StreamRequest};

/// The limit on open streams; further ones are rejected.
const MAX_STREAMS: usize = 1024;
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on the runtime's error body that is passed on.
const MAX_ERROR_BYTES: usize = 10 << 10;

fn internal_error(message: String) -> ErrorResponse {
    (StatusCode::INTERNAL_SERVER_ERROR, message)
}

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
    kind: StreamKind,
    namespace: &'a str,
    pod: &'a str,
    uid: Option<&'a str>,
    container: &'a str,
}

impl<'a> StreamTarget<'a> {
    pub fn of(path: &[&'a str]) -> Option<StreamTarget<'a>> {
        let (endpoint, rest) = path.split_first()?;
        let (kind, has_container) = match *endpoint {
            "exec" => (StreamKind::Exec, true),
            "attach" => (StreamKind::Attach, true),
            "portForward" => (StreamKind::PortForward, false),
            _ => return None,
        };

        let (pod_path, container) = match rest.split_last() {
            Some((container, pod_path)) if has_container => (pod_path, *container),
            _ => (rest, ""),
        };
        let (namespace, pod, uid) = match *pod_path {
            [namespace, pod] => (namespace, pod, None),
            [namespace, pod, uid] => (namespace, pod, Some(uid)),
            _ => return None,
        };

        Some(StreamTarget { kind, namespace, pod, uid, container })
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
        for (key, value) in parse_query(query) {
            let set = value == "1" || value == "true";
            match key.as_str() {
                "input" | "stdin" => options.stdin |= set,
                "output" | "stdout" => options.stdout |= set,
                "error" | "stderr" => options.stderr |= set,
                "tty" => options.tty |= set,
                "command" => options.command.push(value),
                "port" | "ports" => {
                    for port in value.split(',') {
                        let Ok(number @ 1..) = port.parse::<u16>() else {
                            return Err((StatusCode::BAD_REQUEST, format!("invalid port {port:?}")));
                        };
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
    server: &ServerState,
    target: StreamTarget<'_>,
    mut request: Request<Incoming>,
) -> Response<Body> {
    if !matches!(*request.method(), Method::GET | Method::POST) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }

    let client = request.extensions_mut().remove::<OnUpgrade>();
    match start_session(server, target, request, client).await {
        Ok(response) => response,
        Err((status, message)) => {
            let mut response = text_response(status, message);
            // Bytes that follow the failed upgrade must not be read as the next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
    }
}

async fn start_session(
    server: &ServerState,
    target: StreamTarget<'_>,
    request: Request<Incoming>,
    client: Option<OnUpgrade>,
) -> Result<Response<Body>, ErrorResponse> {
    let requested = stream_request(server, target, request.uri().query().unwrap_or_default())?;
    let client = match client {
        Some(client) if request.headers().contains_key(UPGRADE) => client,
        _ => return Err((StatusCode::BAD_REQUEST, "Upgrade request required".to_owned())),
    };
    let Ok(permit) = server.streams.clone().try_acquire_owned() else {
        return Err((StatusCode::TOO_MANY_REQUESTS, "too many streams".to_owned()));
    };

    let stdin_container = match &requested {
        StreamRequest::Exec(command) if command.stdin => Some(command.container_id.clone()),
        _ => None,
    };
    let forwarded_sandbox = match &requested {
        StreamRequest::PortForward(forward) => Some(forward.pod_sandbox_id.clone()),
        _ => None,
    };

    let url =
        server.runtime.open_stream(requested).await.map_err(|error| internal_error(error.to_string()))?;
    let url = streaming_url(&url).map_err(|error| {
        internal_error(format!("invalid streaming URL {url:?} from the container runtime: {error}"))
    })?;

    let (response, runtime) = match tokio::time::timeout(DIAL_TIMEOUT, dial(&url, request)).await {
        Ok(Ok(dialled)) => dialled,
        Ok(Err(error)) => return Err(internal_error(format!("error dialing backend: {error}"))),
        Err(_) => {
            let message = "timed out connecting to the container runtime's streaming server";
            return Err(internal_error(message.to_owned()));
        }
    };

    if let Some(runtime) = runtime {
        let is_spdy = response.headers().get(UPGRADE) == Some(&streaming::SPDY);
        let spdy_forward = if is_spdy { forwarded_sandbox } else { None };

        let exec_cleanup = release_exec_processes(server.runtime.clone(), stdin_container);
        let idle_timeout = server.stream_idle_timeout;
        let session = async move {
            tokio::select! {
                // First, so that it subscribes before the process can exit.
                biased;
                () = exec_cleanup => {}
                () = relay_until_closed(client, runtime, spdy_forward, permit, idle_timeout) => {}
            }
        };
        let context = &server.context;
        context.tasks.spawn_isolated(context.shutdown.clone().run_until_cancelled_owned(session));
    }
    Ok(response)
}

fn stream_request(
    server: &ServerState,
    target: StreamTarget<'_>,
    query: &str,
) -> Result<StreamRequest, ErrorResponse> {
    let pod_not_found = || (StatusCode::NOT_FOUND, "pod does not exist".to_owned());
    let pod = server.find_pod(target.namespace, target.pod).ok_or_else(pod_not_found)?;
    if target.uid.is_some_and(|requested| requested != uid(&pod)) {
        return Err(pod_not_found());
    }

    let options = Options::parse(query)?;
    let runtime_pod = server.workers.observed(&pod).map(|runtime_pod| runtime_pod.borrow().clone());

    if target.kind == StreamKind::PortForward {
        let Some(sandbox) = runtime_pod.as_ref().and_then(|runtime_pod| runtime_pod.ready_sandbox()) else {
            return Err(internal_error(format!("failed to find sandboxID for pod {}", full_name(&pod))));
        };
        let pod_sandbox_id = sandbox.id.clone();
        return Ok(StreamRequest::PortForward(PortForwardRequest { pod_sandbox_id, port: options.ports }));
    }

    let newest = runtime_pod.as_ref().and_then(|runtime_pod| runtime_pod.newest_instance(target.container));
    let container_id = match newest {
        Some(container) if container.state == State::Running => container.id.clone(),
        _ => return Err(internal_error(format!("container not found ({:?})", target.container))),
    };

    if target.kind == StreamKind::Attach {
        // The process has a terminal or not, whatever the client thinks.
        let tty = has_tty(&pod, target.container);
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

    for any_address in ["[::]:", "0.0.0.0:", ":"] {
        if let Some(port_and_path) = rest.strip_prefix(any_address) {
            return Ok(format!("{scheme}://127.0.0.1:{port_and_path}").parse()?);
        }
    }
    Ok(format!("{scheme}://{rest}").parse()?)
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
    let mut response = pin!(sender.send_request(forwarded_request(url, authority, request)?));
    let mut response = tokio::select! {
        response = response.as_mut() => response?,
        ended = connection.as_mut() => { ended?; response.await? }
    };

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let mut upgrade = pin!(hyper::upgrade::on(&mut response));
        let upgraded = tokio::select! {
            upgraded = upgrade.as_mut() => upgraded?,
            ended = connection.as_mut() => { ended?; upgrade.await? }
        };
        return Ok((upgrade_response(response.headers().clone()), Some(upgraded)));
    }

    let (parts, body) = response.into_parts();
    let mut reading = pin!(Limited::new(body, MAX_ERROR_BYTES).collect());
    let body = tokio::select! {
        body = reading.as_mut() => body?,
        ended = connection.as_mut() => { ended?; reading.await? }
    };
    Ok((runtime_error_response(parts.status, &parts.headers, body.to_bytes()), None))
}

/// The request for the runtime, without a body or credentials.
fn forwarded_request(
    url: &Uri,
    authority: &Authority,
    request: Request<Incoming>,
) -> Result<Request<Empty<Bytes>>, http::Error> {
    let (parts, _) = request.into_parts();
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut forwarded = Request::builder().method(parts.method).uri(path).body(Empty::new())?;

    *forwarded.headers_mut() = parts.headers;
    let headers = forwarded.headers_mut();
    for name in [AUTHORIZATION, CONTENT_LENGTH] {
        headers.remove(name);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(HOST, HeaderValue::from_bytes(authority.as_str().as_bytes())?);
    Ok(forwarded)
}

fn upgrade_response(headers: HeaderMap) -> Response<Body> {
    let mut response = text_response(StatusCode::SWITCHING_PROTOCOLS, "");
    *response.body_mut() = Empty::new().map_err(|never| match never {}).boxed_unsync();
    *response.headers_mut() = headers;
    response
}

fn runtime_error_response(status: StatusCode, headers: &HeaderMap, message: Bytes) -> Response<Body> {
    // Never a redirect, and never what looks like success.
    let status = if status.as_u16() < 400 { StatusCode::BAD_GATEWAY } else { status };
    let mut response = text_response(status, "");
    *response.body_mut() = Full::new(message).map_err(|never| match never {}).boxed_unsync();
    if let Some(media) = headers.get(CONTENT_TYPE) {
        response.headers_mut().insert(CONTENT_TYPE, media.clone());
    }
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Unblocks the exec processes of a container that gets stdin. Never returns.
async fn release_exec_processes(runtime: Arc<dyn Runtime>, container: Option<String>) {
    if let Some(container) = container
        && let Err(error) = runtime.release_commands(&container).await
        && !error.is_unimplemented()
    {
        tracing::warn!(%error, container, "failed to watch exec processes; the client may not receive the exit status");
    }
    std::future::pending().await
}

/// Relays bytes both ways until one side closes, then flushes. An idle stream is closed.
///
/// `spdy_forward` is the sandbox of a port-forward over SPDY.
async fn relay_until_closed(
    client: OnUpgrade,
    runtime: Upgraded,
    spdy_forward: Option<String>,
    permit: OwnedSemaphorePermit,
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
    let runtime = TokioIo::new(runtime);
    let relayed = async {
        match spdy_forward {
            Some(sandbox) => streaming::relay_hiding_resets(client, runtime, &sandbox).await,
            None => relay(client, runtime).await,
        }
    };
    tokio::select! {
        outcome = relayed => if let Err(error) = outcome {
            tracing::debug!(%error, "stream closed with an error");
        },
        () = idle::expired(&activity, idle_timeout) => tracing::debug!("closed an idle stream"),
    }
    drop(permit);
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
        for (path, target) in table {
            let found = StreamTarget::of(path).map(|found| (found.kind, found.uid, found.container));
            assert_eq!(found, target, "{path:?}");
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
