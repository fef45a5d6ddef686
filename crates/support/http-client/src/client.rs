//! A client that dials, keeps connections alive, and bounds each call.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_machinery::field::go_quote;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{HOST, HeaderValue, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::proxy::matcher::Matcher;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streaming::Stream;
use tokio::sync::Semaphore;

use crate::dial;
use crate::error::CallError;
use crate::exchange::{self, Body};
use crate::keep_alive::{Connection, IdleConnections};
use crate::tls::{TlsConfigError, describe_tls_error, tls_config};

/// Further calls wait, within their timeout.
const MAX_CONCURRENT_CALLS: usize = 128;
const MAX_IDLE_CONNECTIONS: usize = 16;

/// An HTTP and HTTPS client for requests and responses that fit in memory. It honours `HTTPS_PROXY` and `NO_PROXY`.
pub struct Client {
    /// If unset, the system's CAs are loaded on first use.
    tls: OnceLock<Result<Arc<ClientConfig>, TlsConfigError>>,
    server_name: Option<String>,
    proxies: Matcher,
    /// By scheme, host and port.
    idle: IdleConnections<String>,
    calls: Semaphore,
}

enum Failure {
    Broken(String),
    TooLarge,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Client")
    }
}

impl Client {
    /// A client that trusts these CAs (in PEM), or the system's if there are none.
    pub fn new(authorities: &[u8]) -> Result<Client, TlsConfigError> {
        let tls = (!authorities.is_empty()).then(|| tls_config(authorities)).transpose()?;
        Ok(Client::from_parts(tls, None, Matcher::from_env()))
    }

    /// A client that uses no proxy. Without a TLS configuration it trusts the system's CAs.
    pub fn without_proxy(tls: Option<ClientConfig>) -> Client {
        Client::from_parts(tls, None, Matcher::builder().build())
    }

    pub(crate) fn from_parts(
        tls: Option<ClientConfig>,
        server_name: Option<String>,
        proxies: Matcher,
    ) -> Client {
        let tls = tls.map_or_else(OnceLock::new, |tls| OnceLock::from(Ok(Arc::new(tls))));
        Client {
            tls,
            server_name,
            proxies,
            idle: IdleConnections::new(MAX_IDLE_CONNECTIONS),
            calls: Semaphore::new(MAX_CONCURRENT_CALLS),
        }
    }

    /// Sends a request for an absolute URL, and reads at most `limit` bytes of the response, all within `timeout`. Any
    /// status is a success. The request is sent again if a reused connection turns out to be closed.
    pub fn send(
        &self,
        request: Request<Bytes>,
        limit: usize,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response<Bytes>, CallError>> {
        Box::pin(async move {
            match tokio::time::timeout(timeout, self.call(&request, limit)).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(Failure::Broken(why))) => {
                    Err(CallError::Transport { request: describe_request(&request), why })
                }
                Ok(Err(Failure::TooLarge)) => Err(CallError::TooLarge(limit)),
                Err(_) => Err(CallError::Timeout(describe_request(&request))),
            }
        })
    }

    async fn call(&self, request: &Request<Bytes>, limit: usize) -> Result<Response<Bytes>, Failure> {
        let _permit = self.calls.acquire().await.map_err(|error| Failure::Broken(error.to_string()))?;
        let origin = origin(request.uri());
        let mut reused = self.idle.take(|peer| *peer == origin);
        loop {
            let is_new = reused.is_none();
            let mut connection = match reused.take() {
                Some(connection) => connection,
                None => self
                    .connect(request.uri())
                    .await
                    .map_err(|error| Failure::Broken(format!("{error:#}")))?,
            };
            match connection.round_trip(origin_form(request), |response| read_body(response, limit)).await {
                Err(_) if !is_new => {}
                Err(error) => return Err(Failure::Broken(with_cause(&error))),
                Ok(response) => return response.inspect(|_| self.idle.put(connection)),
            }
        }
    }

    async fn connect(&self, url: &Uri) -> anyhow::Result<Connection<String>> {
        if !matches!(url.scheme_str(), Some("http" | "https")) {
            bail!("unsupported protocol scheme {:?}", url.scheme_str().unwrap_or_default());
        }
        let mut stream: Stream = Box::new(dial::connect(url, &self.proxies).await?);
        if dial::is_https(url) {
            let config = self.tls.get_or_init(|| tls_config(&[]).map(Arc::new)).clone()?;
            let name = self.server_name.as_deref().unwrap_or(dial::host(url));
            let name = ServerName::try_from(name.to_owned()).map_err(|error| anyhow!("{name}: {error}"))?;
            stream = exchange::start_tls(stream, config, name)
                .await
                .map_err(|error| anyhow!(describe_tls_error(&error)))?;
        }
        // Only the message is kept: the caller prints an error with all its sources.
        Connection::open(stream, origin(url)).await.map_err(|error| anyhow!("{error}"))
    }
}

async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Response<Bytes>, Failure> {
    let (parts, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Failure::Broken(with_cause(&error)))?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > limit {
            return Err(Failure::TooLarge);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(Response::from_parts(parts, Bytes::from(bytes)))
}

/// The request as it is sent: the path in the request line, and the host in a header.
pub(crate) fn origin_form(request: &Request<Bytes>) -> Request<Body> {
    let mut outgoing = Request::new(exchange::full_body(request.body().clone()));
    *outgoing.method_mut() = request.method().clone();
    let path = request.uri().path_and_query().filter(|path| path.as_str().starts_with('/'));
    let with_query =
        || format!("/?{}", request.uri().query().unwrap_or_default()).parse().unwrap_or_default();
    *outgoing.uri_mut() = path.map_or_else(with_query, |path| path.clone().into());
    let headers = outgoing.headers_mut();
    headers.clone_from(request.headers());
    headers.entry(USER_AGENT).or_insert(HeaderValue::from_static("skiff"));
    if let Ok(host) = HeaderValue::from_str(host_and_port(request.uri())) {
        headers.entry(HOST).or_insert(host);
    }
    outgoing
}

fn with_cause(error: &hyper::Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

fn host_and_port(url: &Uri) -> &str {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

fn origin(url: &Uri) -> String {
    format!("{}://{}", url.scheme_str().unwrap_or_default(), host_and_port(url))
}

/// `Post "https://example.com/path"`, without the parts of the URL that may be secret.
pub(crate) fn describe_request(request: &Request<Bytes>) -> String {
    let (first, rest) = request.method().as_str().split_at(1);
    let url = format!("{}{}", origin(request.uri()), request.uri().path());
    format!("{first}{} {}", rest.to_lowercase(), go_quote(&url))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn respond(stream: &mut TcpStream, body: &str) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("a request"));
        }
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.expect("written");
        String::from_utf8(head).expect("text")
    }

    #[tokio::test]
    async fn connections_are_reused_and_replaced_and_responses_are_bounded() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}/a?secret", listener.local_addr().expect("an address"));
        let server = async {
            let (mut first, _) = listener.accept().await.expect("a connection");
            assert!(respond(&mut first, "one").await.starts_with("GET /a?secret HTTP/1.1\r\n"));
            respond(&mut first, "two").await;
            drop(first);
            let (mut second, _) = listener.accept().await.expect("a connection");
            respond(&mut second, "three").await;
            respond(&mut second, "too long").await;
        };
        let client = Client::new(&[]).expect("a client");
        let get = |seconds| {
            let request = Request::get(&url).body(Bytes::new()).expect("a request");
            client.send(request, 5, Duration::from_secs(seconds))
        };
        let calls = async {
            for expected in ["one", "two", "three"] {
                assert_eq!(get(60).await.expect("a response").body(), expected);
            }
            assert_eq!(get(60).await.err(), Some(CallError::TooLarge(5)));
            let error = get(0).await.expect_err("no response");
            assert!(error.is_timeout() && !error.to_string().contains("secret"), "{error}");
        };
        tokio::join!(server, calls);
    }
}
