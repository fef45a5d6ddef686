//! The HTTPS client for webhooks: POSTs on kept connections, bounded in time and size.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::decode;
use api_machinery::field::go_quote;
use api_machinery::value_ext::ValueExt;
use bytes::{Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT};
use http::{Request, Response, Uri};
use http_body::Body as _;
use http_body_util::BodyExt;
use http_client::redirect::{self, origin_of};
use http_client::retry::{Failure, Repeatable};
use http_client::{Client, Credentials, status_message};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::Routes;
use super::client::{Connection, client_for, client_on};
use crate::types::Body;
use crate::types::endpoint::Endpoint;

/// Large enough for the base64-encoded patch of a large object.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Responses of up to this size are bounded by the number of requests in flight.
const UNCHARGED_BYTES: usize = 64 << 10;
/// How much of an error response is quoted.
const MAX_ERROR_BYTES: usize = 2048;
/// How often a review is sent again because the webhook redirects it or responds with `Retry-After`, as in client-go.
const MAX_REPEATS: usize = 10;
/// The name of the API server's own Service.
const OWN_SERVICE: &str = "kubernetes.default.svc";
/// Go's error text for a timeout.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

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

/// Serves a request in this process, as the server's own user. `None` unless its path belongs to an aggregated API.
pub type AggregatedCaller =
    dyn Fn(&Request<Bytes>) -> Option<BoxFuture<'static, Response<Body>>> + Send + Sync;

/// How the calls of admission and conversion differ.
#[derive(Default)]
pub struct CallOptions<'a> {
    pub credentials: Credentials,
    /// Whether the review may be sent again if a kept connection closes, although the webhook may have acted on it.
    pub is_repeatable: bool,
    /// Reaches a webhook that is an aggregated API, and so names the `kubernetes` Service.
    pub aggregated: Option<&'a AggregatedCaller>,
}

/// Posts a review and reads the response, both within `timeout`. Without a `connection`, it may use a kept one.
pub async fn post(
    routes: &Arc<Routes>,
    endpoint: &Endpoint,
    options: &CallOptions<'_>,
    connection: Option<Connection>,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    let url = format!("{}?timeout={}s", endpoint.url, timeout.as_millis().div_ceil(1000));
    let certificate = options.credentials.certificate.as_ref();
    let own_client = connection.map(|connection| client_on(routes, endpoint, certificate, connection));
    let own_client = own_client
        .transpose()
        .map_err(|error| CallError::Transport { url: url.clone(), why: error.to_string() })?;

    let call = WebhookCall { routes, endpoint, options, own_client, deadline: Instant::now() + timeout };
    call.send_review(&url, body.into()).await.map_err(|error| match error {
        ReadError::TooLarge => CallError::TooLarge,
        ReadError::Broken(why) => CallError::Transport { url, why },
        ReadError::Error(error) => error,
    })
}

struct WebhookCall<'a> {
    routes: &'a Arc<Routes>,
    endpoint: &'a Endpoint,
    options: &'a CallOptions<'a>,
    /// In place of the endpoint's pooled ones.
    own_client: Option<Arc<Client>>,
    deadline: Instant,
}

impl WebhookCall<'_> {
    async fn send_review(&self, url: &str, body: Bytes) -> Result<Bytes, ReadError> {
        let mut request = Request::post(clean_url(url))
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json, */*")
            .header(USER_AGENT, "kube-apiserver-admission")
            .body(body)
            .map_err(broken)?;
        request.headers_mut().extend(self.options.credentials.headers.clone());
        if self.options.is_repeatable {
            request.extensions_mut().insert(Repeatable);
        }
        let _span = crate::types::telemetry::client_span(&mut request);

        let mut response = self.send_once(&request).await?;
        for _ in 0..MAX_REPEATS {
            if let Some(target) = redirect_target(request.uri(), &response) {
                *request.uri_mut() = target;
            } else if let Some(Failure::Throttled(Some(delay))) =
                Failure::of_response(response.status(), response.headers())
                && delay < self.deadline - Instant::now()
            {
                tokio::time::sleep(delay).await;
            } else {
                break;
            }
            drop(response);
            response = self.send_once(&request).await?;
        }
        self.within_deadline(read_response(&self.routes.responses, response)).await?
    }

    async fn send_once(&self, request: &Request<Bytes>) -> Result<Response<Body>, ReadError> {
        if request.uri().host() == Some(OWN_SERVICE)
            && self.endpoint.port() == 443
            && let Some(responding) = self.options.aggregated.and_then(|call| call(request))
        {
            return self.within_deadline(responding).await;
        }

        let certificate = self.options.credentials.certificate.as_ref();
        let client = match &self.own_client {
            Some(client) => client.clone(),
            None => self
                .within_deadline(client_for(self.routes, self.endpoint, certificate))
                .await?
                .map_err(broken)?,
        };

        // The client enforces the deadline itself, so that it drops its other connections to a node that is gone.
        client.open(request, self.deadline - Instant::now()).await.map_err(|error| match error {
            http_client::CallError::Timeout(_) => broken(DEADLINE_EXCEEDED),
            http_client::CallError::Transport { why, .. }
            | http_client::CallError::ConnectionLost { why, .. } => broken(why),
            other => broken(other),
        })
    }

    async fn within_deadline<T>(&self, work: impl Future<Output = T>) -> Result<T, ReadError> {
        timeout_at(self.deadline, work).await.map_err(|_| broken(DEADLINE_EXCEEDED))
    }
}

/// A URL with a query, with its path as client-go's `path.Join` leaves it. envtest relies on that: its paths begin with `//`.
fn clean_url(url: &str) -> String {
    let (address, query) = url.rsplit_once('?').unwrap_or((url, ""));
    let parts: Vec<&str> = address.split('/').collect();
    let Some((origin, path @ [_, ..])) = parts.split_at_checked(3) else { return url.to_owned() };

    let mut segments = Vec::new();
    for segment in path {
        match *segment {
            "" | "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push(name),
        }
    }
    format!("{}/{}?{query}", origin.join("/"), segments.join("/"))
}

/// Where to post a review again, as when a web framework adds a trailing slash. Unlike in Go, that is never another server:
/// a webhook must not direct objects and credentials to places that only the API server can reach.
fn redirect_target(current: &Uri, response: &Response<Body>) -> Option<Uri> {
    // The other redirects drop the body.
    if !matches!(response.status().as_u16(), 307 | 308) {
        return None;
    }

    let location = redirect::target(current, response.status(), response.headers()).ok()??;
    if origin_of(&location) != origin_of(current) {
        return None;
    }

    let mut target = current.clone().into_parts();
    target.path_and_query = location.into_parts().path_and_query;
    Uri::from_parts(target).ok()
}

fn broken(error: impl std::fmt::Display) -> ReadError {
    ReadError::Broken(error.to_string())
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
        let mut share = self.free.clone().acquire_many_owned(kib as u32).await.map_err(broken)?;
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
        let mut error_body = BytesMut::new();
        if read_into(&mut error_body, &mut body, UNCHARGED_BYTES).await.is_err() {
            error_body.clear();
        }
        return Err(CallError::Status(describe_failure(parts.status, media, &error_body)).into());
    }

    let mut bytes = budget.read(body, MAX_RESPONSE_BYTES).await?;
    // Go always offers gzip, so a webhook may use it without looking at the request.
    if parts.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip") {
        bytes = decompress(&bytes)?;
    }
    if bytes.is_empty() {
        return Err(ReadError::Error(CallError::Empty {
            code: parts.status.as_u16(),
            content_type: media.to_owned(),
        }));
    }
    Ok(bytes)
}

/// The message of a response that is no success: that of its `Status`, or else client-go's for the code.
fn describe_failure(code: http::StatusCode, media: &str, body: &[u8]) -> String {
    if let Ok(decoded) = decode::json(body, None)
        && decoded.value["kind"] == "Status"
        && decoded.value["status"] == "Failure"
    {
        return decoded.value.str_field("message").to_owned();
    }

    let start = String::from_utf8_lossy(&body[..body.len().min(MAX_ERROR_BYTES)]);
    let is_text = media.is_empty() || media.starts_with("text/");
    status_message(code, if is_text { start.trim() } else { "unknown" })
}

/// The result needs no share of the budget, because its caller decodes it before it waits for anything.
fn decompress(compressed: &[u8]) -> Result<Bytes, ReadError> {
    let mut bytes = Vec::new();
    MultiGzDecoder::new(compressed)
        .take(MAX_RESPONSE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(broken)?;
    if bytes.len() > MAX_RESPONSE_BYTES { Err(ReadError::TooLarge) } else { Ok(bytes.into()) }
}

/// Decodes a webhook's response. Upstream accepts YAML too, whatever the content type.
pub fn decode_response(bytes: &[u8]) -> Result<serde_json::Value, decode::DecodeError> {
    let mut decoded = decode::json(bytes, None);
    if decoded.is_err()
        && !bytes.trim_ascii_start().starts_with(b"{")
        && let Ok(yaml) = decode::yaml(bytes, None)
    {
        decoded = Ok(yaml);
    }
    Ok(decoded?.value)
}

/// Reads until the body ends or `bytes` exceed `limit`. Returns whether it ended.
async fn read_into(bytes: &mut BytesMut, body: &mut Body, limit: usize) -> Result<bool, ReadError> {
    while bytes.len() <= limit {
        let Some(frame) = body.frame().await else { return Ok(true) };
        if let Ok(data) = frame.map_err(broken)?.into_data() {
            bytes.extend_from_slice(&data);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::types::body::full;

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

    #[test]
    fn redirects_stay_on_the_same_server() {
        let follow = |location: &str| {
            let response =
                Response::builder().status(307).header(http::header::LOCATION, location).body(full(""));
            redirect_target(&Uri::from_static("https://a.test:443/old"), &response.expect("a response"))
        };
        for location in ["/new?b", "https://a.test/new?b"] {
            assert_eq!(follow(location).expect("followed"), "https://a.test:443/new?b");
        }
        for location in [
            "https://b.test/",
            "//b.test/",
            "http://a.test:443/",
            "https://a.test:1/",
            "https://a.test@b.test/",
        ] {
            assert_eq!(follow(location), None, "{location}");
        }
    }
}
