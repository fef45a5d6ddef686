//! The HTTPS client for webhooks: POSTs on kept connections, bounded in time and size. Redirects are not followed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use api_machinery::field::go_quote;
use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use http_client::keep_alive::Connection;
use http_client::{describe_tls_error, status_message};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streaming::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::service::{ServicePort, Trust, resolve_endpoints};
use super::{Destination, Egress, Routes, ServiceError};
use crate::body::full;
use crate::endpoint::{Endpoint, Target};
use crate::exchange::{self, BoxError};
use crate::types::Body;

/// Large enough for the base64-encoded patch of a large object.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Responses of up to this size are bounded by the number of requests in flight.
const UNCHARGED_BYTES: usize = 64 << 10;
/// How much of an error response is quoted.
const MAX_ERROR_BYTES: usize = 2048;
/// Go's error text for a timeout.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded";
/// How many of a host's addresses are tried.
const MAX_ADDRESSES: usize = 4;

/// Why a webhook call failed, worded as upstream's client does.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// A connection or protocol failure.
    #[error("Post {}: {why}", go_quote(.url))]
    Transport { url: String, why: String },
    #[error("{0}")]
    Status(String),
    #[error("0-length response with status code: {code} and content type: {content_type}")]
    Empty { code: u16, content_type: String },
    /// The response exceeds the limit.
    #[error("the response is larger than {MAX_RESPONSE_BYTES} bytes")]
    TooLarge,
}

/// Where a connection leads, and what it was verified against.
pub(super) struct Peer {
    /// Each [`Endpoint`] has its own, so a connection is not reused for another webhook, or after its CA bundle has changed.
    tls: Arc<ClientConfig>,
    address: PeerAddress,
}

#[derive(PartialEq)]
enum PeerAddress {
    Host(String),
    ServiceEndpoint(SocketAddr),
}

impl Peer {
    fn belongs_to(&self, endpoint: &Endpoint) -> bool {
        matches!(endpoint.tls.get(), Some(Ok(tls)) if Arc::ptr_eq(tls, &self.tls))
    }
}

/// Posts a review and reads the response, both within `timeout`.
pub async fn post(
    routes: &Routes,
    endpoint: &Endpoint,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    let transport = |why: String| CallError::Transport { url: endpoint.url.clone(), why };
    match tokio::time::timeout(timeout, send_review(routes, endpoint, body.into())).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(ReadError::TooLarge)) => Err(CallError::TooLarge),
        Ok(Err(ReadError::Broken(why))) => Err(transport(why)),
        Ok(Err(ReadError::Error(error))) => Err(error),
        Err(_) => {
            // Its node may be gone. Each of the other connections would cost a call too, where dialing tries another endpoint.
            routes.idle_webhooks.close(|peer| peer.belongs_to(endpoint));
            Err(transport(DEADLINE_EXCEEDED.to_owned()))
        }
    }
}

/// The review is sent again on a new connection if a reused one turns out to be closed.
async fn send_review(routes: &Routes, endpoint: &Endpoint, body: Bytes) -> Result<Bytes, ReadError> {
    let without_scheme = endpoint.url.trim_start_matches("https://");
    let authority = without_scheme.split(['/', '?']).next().unwrap_or_default();
    let mut reused = take_idle_connection(routes, endpoint).await;
    loop {
        let is_new = reused.is_none();
        let mut connection = match reused.take() {
            Some(connection) => connection,
            None => {
                let (stream, peer) = connect_to_peer(routes, endpoint).await.map_err(broken)?;
                Connection::open(stream, peer).await.map_err(broken)?
            }
        };
        let mut request = Request::post(&endpoint.path_and_query)
            .header(HOST, authority)
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json, */*")
            .body(full(body.clone()))
            .map_err(broken)?;
        let _span = crate::telemetry::client_span(&mut request);
        let round_trip = connection.round_trip(request, |response| {
            read_response(&routes.responses, response.map(|body| body.map_err(BoxError::from).boxed_unsync()))
        });
        match round_trip.await {
            Err(_) if !is_new => {}
            Err(error) => return Err(broken(error)),
            Ok(response) => return response.inspect(|_| routes.idle_webhooks.put(connection)),
        }
    }
}

fn broken(error: impl std::fmt::Display) -> ReadError {
    ReadError::Broken(error.to_string())
}

/// A kept connection to an address that the endpoint still has: a pod that is no longer ready gets no further calls. If the
/// addresses cannot be read, connecting reports why.
async fn take_idle_connection(routes: &Routes, endpoint: &Endpoint) -> Option<Connection<Peer>> {
    let addresses = match &endpoint.target {
        Target::Url { host, .. } => vec![PeerAddress::Host(host.clone())],
        Target::Service { namespace, name, port } => {
            match routes.external_name(namespace, name).await.ok()? {
                Some(host) => vec![PeerAddress::Host(host)],
                None => {
                    let port = ServicePort::Number(*port);
                    let ready =
                        resolve_endpoints(&*routes.lookup, namespace, name, port, Trust::All).await.ok()?;
                    ready
                        .iter()
                        .map(|destination| PeerAddress::ServiceEndpoint(destination.address()))
                        .collect()
                }
            }
        }
    };
    routes.idle_webhooks.take(|peer| peer.belongs_to(endpoint) && addresses.contains(&peer.address))
}

/// Opens a verified TLS connection to an endpoint. Errors are worded as upstream's client does.
pub async fn connect(routes: &Routes, endpoint: &Endpoint) -> anyhow::Result<Stream> {
    let (stream, _peer) = connect_to_peer(routes, endpoint).await?;
    Ok(stream)
}

async fn connect_to_peer(routes: &Routes, endpoint: &Endpoint) -> anyhow::Result<(Stream, Peer)> {
    let tls = endpoint.tls.get_or_init(|| endpoint.build_tls_config().map(Arc::new)).clone()?;
    let name = endpoint.server_name();
    let server_name = ServerName::try_from(name.clone()).map_err(|error| anyhow!("{name}: {error}"))?;
    let (stream, address) = match &endpoint.target {
        Target::Service { namespace, name, port } => {
            match routes.external_name(namespace, name).await? {
                // The certificate must still be for the Service's name in the cluster.
                Some(host) => (dial_host(routes, &host, *port).await?, PeerAddress::Host(host)),
                None => {
                    let port = ServicePort::Number(*port);
                    let connected = routes.connect_service(namespace, name, port, Trust::All).await;
                    let (stream, address) =
                        connected.map_err(|error| anyhow!(describe_service_error(&error, name)))?;
                    (stream, PeerAddress::ServiceEndpoint(address))
                }
            }
        }
        Target::Url { host, port } => {
            (dial_host(routes, host, *port).await?, PeerAddress::Host(host.clone()))
        }
    };
    let secured = exchange::start_tls(stream, tls.clone(), server_name).await;
    let stream = secured.map_err(|error| anyhow!(describe_tls_error(&error)))?;
    Ok((stream, Peer { tls, address }))
}

fn describe_service_error(error: &ServiceError, service: &str) -> String {
    match error {
        ServiceError::Unresolved(error) if error.code() == 404 => {
            format!("service {} not found", go_quote(service))
        }
        other => other.to_string(),
    }
}

/// Connects to the first reachable address of a host.
async fn dial_host(routes: &Routes, host: &str, port: u16) -> anyhow::Result<Stream> {
    let resolved = tokio::net::lookup_host((host, port)).await;
    let addresses: Vec<SocketAddr> =
        resolved.map_err(|error| anyhow!("dial tcp: lookup {host}: {error}"))?.take(MAX_ADDRESSES).collect();
    let mut last_error = None;
    for address in addresses {
        match routes.dial(&Destination::Address(address)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = Some(error),
        }
    }
    match last_error {
        Some(error) => Err(error.into()),
        None => Err(anyhow!("dial tcp: lookup {host}: no such host")),
    }
}

/// Why a response body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the response is too large")]
    TooLarge,
    #[error("{0}")]
    Broken(String),
    #[error(transparent)]
    Error(#[from] CallError),
}

/// Reads a body of at most `limit` bytes, outside of the budget.
pub async fn read_unbudgeted(mut body: Body, limit: usize) -> Result<Bytes, ReadError> {
    let mut bytes = BytesMut::new();
    if read_into(&mut bytes, &mut body, limit).await? { Ok(bytes.freeze()) } else { Err(ReadError::TooLarge) }
}

/// The memory for responses that are being read or decoded. A large response waits for it within its call's timeout.
pub struct ResponseBudget {
    /// In KiB.
    free: Arc<Semaphore>,
    capacity: usize,
}

/// A response that holds its share of the budget.
struct ChargedResponse {
    bytes: Bytes,
    _share: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ChargedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    /// A sixteenth of the memory limit, and enough for the largest document beside a webhook response.
    pub fn new(memory_limit: u64) -> ResponseBudget {
        let capacity = (memory_limit / 16 / 1024).clamp(24 << 10, 1 << 20) as usize;
        ResponseBudget { free: Arc::new(Semaphore::new(capacity)), capacity }
    }

    /// Reads a body of at most `limit` bytes. One of unknown length is charged for the limit until it has ended.
    pub async fn read(&self, mut body: Body, limit: usize) -> Result<Bytes, ReadError> {
        let announced = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let mut bytes = BytesMut::new();
        if read_into(&mut bytes, &mut body, UNCHARGED_BYTES.min(limit)).await? {
            return Ok(bytes.freeze());
        }
        let kib = announced.unwrap_or(limit).min(limit).div_ceil(1024).min(self.capacity);
        let share = self.free.clone().acquire_many_owned(kib as u32).await;
        let mut share = share.map_err(|error| ReadError::Broken(error.to_string()))?;
        if !read_into(&mut bytes, &mut body, limit).await? {
            return Err(ReadError::TooLarge);
        }
        // Release what was reserved beyond the actual length.
        let unused_kib = kib.saturating_sub(bytes.len().div_ceil(1024));
        drop(share.split(unused_kib));
        Ok(Bytes::from_owner(ChargedResponse { bytes: bytes.freeze(), _share: share }))
    }
}

async fn read_response(budget: &ResponseBudget, response: Response<Body>) -> Result<Bytes, ReadError> {
    let (parts, mut body) = response.into_parts();
    let media = parts.headers.get(CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    if !(200..=206).contains(&parts.status.as_u16()) {
        let readable = media.is_empty() || media.starts_with("text/");
        let mut error_body = BytesMut::new();
        if readable && read_into(&mut error_body, &mut body, MAX_ERROR_BYTES).await.is_err() {
            error_body.clear();
        }
        let error_body =
            String::from_utf8_lossy(&error_body[..error_body.len().min(MAX_ERROR_BYTES)]).trim().to_owned();
        let error_body = if readable { error_body } else { "unknown".to_owned() };
        return Err(ReadError::Error(CallError::Status(status_message(parts.status, &error_body))));
    }
    let bytes = budget.read(body, MAX_RESPONSE_BYTES).await?;
    if bytes.is_empty() {
        return Err(ReadError::Error(CallError::Empty {
            code: parts.status.as_u16(),
            content_type: media.to_owned(),
        }));
    }
    Ok(bytes)
}

/// Reads until the body ends or `bytes` exceed `limit`. Returns whether it ended.
async fn read_into(bytes: &mut BytesMut, body: &mut Body, limit: usize) -> Result<bool, ReadError> {
    while bytes.len() <= limit {
        let Some(frame) = body.frame().await else { return Ok(true) };
        if let Ok(data) = frame.map_err(|error| ReadError::Broken(error.to_string()))?.into_data() {
            bytes.extend_from_slice(&data);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn large_responses_wait_for_the_budget_and_small_ones_do_not() {
        let budget = ResponseBudget::new(0);
        let read = |length: usize| budget.read(full(vec![b'x'; length]), 8 << 20).now_or_never();
        let held = [read(8 << 20), read(8 << 20), read(8 << 20)];
        assert!(held.iter().all(|read| matches!(read, Some(Ok(bytes)) if bytes.len() == 8 << 20)));
        assert!(read(1 << 20).is_none());
        assert!(matches!(read(UNCHARGED_BYTES), Some(Ok(_))));
        drop(held);
        assert!(matches!(read(1 << 20), Some(Ok(_))));
        assert!(matches!(read((8 << 20) + 1), Some(Err(ReadError::TooLarge))));
    }
}
