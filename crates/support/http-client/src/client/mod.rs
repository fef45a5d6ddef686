//! The pooled client. It never waits for a free connection, but opens another.

#[cfg(test)]
mod tests;

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api_machinery::field::go_quote;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, UPGRADE, USER_AGENT};
use http::{Extensions, Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use offload::Mutex;

use crate::connector::{ClientOptions, Connector, HasResponded};
use crate::error::CallError;
use crate::exchange::{self, Body, BoxError, ExchangeError, Exchanged, MAX_HEADER_BYTES, full_body};
use crate::proxy::Proxies;
use crate::retry::is_repeatable;
use crate::tls::{TlsConfigError, tls_config};

/// For each host, as client-go's `idleConnsPerHost`.
const MAX_IDLE_CONNECTIONS: usize = 25;
/// An older connection is not reused, since a firewall may have dropped it silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Each warning of an API server is a header, so hyper's 100 are too few.
const MAX_HEADERS: usize = 512;
/// client-go's health check of an HTTP/2 connection.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// What an HTTP/2 server may send ahead of a slow reader.
const HTTP2_WINDOW_BYTES: u32 = 256 << 10;

/// A request extension for a response that may be silent for long, such as a watch.
///
/// The request gets its own connection, with HTTP/2 if the server has it. Its pings detect a frozen process, whose kernel still
/// acknowledges TCP's keep-alive probes.
#[derive(Clone, Copy, Debug)]
pub struct LongRunning;

type Pool = legacy::Client<Connector, Body>;

/// An HTTP and HTTPS client. Requests have absolute URLs, and any status is a success. Dropping it closes its idle connections.
pub struct Client {
    connector: Connector,
    pool: Mutex<Pool>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Client")
    }
}

impl Client {
    /// A client that trusts these CAs (in PEM), or the system's if there are none, and follows [`Proxies::from_env`].
    pub fn new(authorities: &[u8]) -> Result<Client, TlsConfigError> {
        let tls = if authorities.is_empty() { None } else { Some(Arc::new(tls_config(authorities)?)) };
        let options = ClientOptions { tls, proxies: Proxies::from_env(), ..ClientOptions::default() };
        Ok(Client::with_options(options))
    }

    /// A client with other ways to connect.
    pub fn with_options(options: ClientOptions) -> Client {
        let connector = Connector::new(options);
        Client { pool: Mutex::new(new_pool(&connector)), connector }
    }

    /// Sends a request and reads at most `limit` bytes of the response, all within `timeout`.
    pub fn send(
        &self,
        request: Request<Bytes>,
        limit: usize,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response<Bytes>, CallError>> {
        Box::pin(async move {
            let started = tokio::time::Instant::now();
            let (head, body) = self.open(&request, timeout).await?.into_parts();

            let reading = read_body(&request, body, limit);
            match tokio::time::timeout(timeout.saturating_sub(started.elapsed()), reading).await {
                Ok(bytes) => Ok(Response::from_parts(head, bytes?)),
                Err(_) => Err(CallError::Timeout(describe_request(&request))),
            }
        })
    }

    /// Sends a request and waits up to `timeout` for the response's headers. The caller bounds the body. The connection is
    /// reused once that has been read to its end.
    pub fn open<'a>(
        &'a self,
        request: &'a Request<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response<Body>, CallError>> {
        Box::pin(async move {
            let Ok(result) = tokio::time::timeout(timeout, self.send_buffered(request)).await else {
                // The server may be gone, and each of its other connections would cost a call too.
                self.close_idle_connections();
                let mut described = describe_request(request);
                if let Some(proxy) = self.connector.describe_proxy(request.uri()) {
                    described = format!("{described} through {proxy}");
                }
                return Err(CallError::Timeout(described));
            };

            result.map_err(|error| {
                let request = describe_request(request);
                let why = describe_pool_error(&error);
                if is_connection_lost(&error) {
                    CallError::ConnectionLost { request, why }
                } else {
                    CallError::Transport { request, why }
                }
            })
        })
    }

    /// Like [`Client::open`], for a proxied request: its body streams, and it may ask for an upgrade.
    pub fn forward(
        &self,
        mut request: Request<Body>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Exchanged, ExchangeError>> {
        let forwarding = async move {
            // A backend that refuses an upgrade may have left HTTP all the same, so that connection is not shared.
            if request.headers().contains_key(UPGRADE) || request.method() == Method::CONNECT {
                let url = request.uri().clone();
                let connected = self.connector.connect(&url).await;
                let stream = connected.map_err(|error| ExchangeError::Transport(format!("{error:#}")))?;

                self.add_headers(&mut request);
                *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
                return exchange::exchange(stream, request, timeout).await;
            }

            let result = if request.method().is_safe() && request.body().is_end_stream() {
                self.send_buffered(&request.map(|_| Bytes::new())).await
            } else {
                self.send_once(request).await
            };
            let response = result.map_err(|error| ExchangeError::Transport(describe_pool_error(&error)))?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Err(ExchangeError::Unasked);
            }
            Ok(Exchanged { response, upgraded: None })
        };

        Box::pin(async move {
            tokio::time::timeout(timeout, forwarding).await.unwrap_or_else(|_| {
                self.close_idle_connections();
                Err(ExchangeError::Timeout)
            })
        })
    }

    /// A server may close an idle connection just as a request arrives. The pool repeats only a request that it had not written.
    async fn send_buffered(&self, request: &Request<Bytes>) -> Result<Response<Body>, legacy::Error> {
        match self.send_once(request.clone().map(full_body)).await {
            Err(error) if is_repeatable(request) && was_reused(&error) => {
                // After a restart of the server, the others are just as stale.
                self.close_idle_connections();
                self.send_once(request.clone().map(full_body)).await
            }
            result => result,
        }
    }

    async fn send_once(&self, mut request: Request<Body>) -> Result<Response<Body>, legacy::Error> {
        self.add_headers(&mut request);
        let sending = if request.extensions().get::<LongRunning>().is_some() {
            // The pool adds it for HTTP/1.1. In HTTP/2 it must not contradict the URL.
            request.headers_mut().remove(HOST);
            new_pool(&self.connector.with_http2()).request(request)
        } else {
            self.pool.lock().request(request)
        };
        let mut response = sending.await?;

        if let Some(HasResponded(flag)) = response.extensions_mut().remove() {
            flag.store(true, Ordering::Relaxed);
        }
        Ok(response.map(|body| body.map_err(BoxError::from).boxed_unsync()))
    }

    fn add_headers(&self, request: &mut Request<Body>) {
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static("skiff"));
        // The pool would drop a default port, which a signature may cover.
        if let Ok(host) = HeaderValue::from_bytes(host_and_port(request.uri()).as_bytes()) {
            request.headers_mut().entry(HOST).or_insert(host);
        }
        if let Some(credentials) = self.connector.proxy_authorization(request.uri()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
        }
    }

    fn close_idle_connections(&self) {
        *self.pool.lock() = new_pool(&self.connector);
    }
}

fn new_pool(connector: &Connector) -> Pool {
    legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
        .http1_max_buf_size(MAX_HEADER_BYTES)
        .http1_max_headers(MAX_HEADERS)
        .timer(TokioTimer::new())
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_TIMEOUT)
        // hyper takes a connection for idle once its pool is dropped, even while a response is being read.
        .http2_keep_alive_while_idle(true)
        .http2_initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .http2_max_header_list_size(MAX_HEADER_BYTES as u32)
        .build(connector.clone())
}

fn was_reused(error: &legacy::Error) -> bool {
    let mut extras = Extensions::new();
    if let Some(connection) = error.connect_info() {
        connection.get_extras(&mut extras);
    }
    extras.get::<HasResponded>().is_some_and(|flag| flag.0.load(Ordering::Relaxed))
}

fn is_connection_lost(error: &legacy::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>());
    !error.is_connect() && cause.is_some_and(|cause| !cause.is_parse() && !cause.is_user())
}

async fn read_body(request: &Request<Bytes>, mut body: Body, limit: usize) -> Result<Bytes, CallError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| CallError::ConnectionLost {
            request: describe_request(request),
            why: with_causes(&*error),
        })?;

        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > limit {
            return Err(CallError::TooLarge(limit));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.into())
}

/// The pool's own message only names the step that failed.
fn describe_pool_error(error: &legacy::Error) -> String {
    with_causes(error.source().unwrap_or(error))
}

fn with_causes(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", with_causes(cause)),
        None => error.to_string(),
    }
}

fn host_and_port(url: &Uri) -> &str {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

/// `Post "https://example.com/path"`, without the parts of the URL that may be secret.
fn describe_request(request: &Request<Bytes>) -> String {
    let (first, rest) = request.method().as_str().split_at(1);
    let url = request.uri();
    let url = format!("{}://{}{}", url.scheme_str().unwrap_or_default(), host_and_port(url), url.path());
    format!("{first}{} {}", rest.to_lowercase(), go_quote(&url))
}
