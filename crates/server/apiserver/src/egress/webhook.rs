//! The HTTPS client for webhooks: POSTs on kept connections, bounded in time and size. Redirects are not followed.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::field::go_quote;
use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use http_client::retry::Repeatable;
use http_client::status_message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::Routes;
use super::client::client_for;
use crate::endpoint::Endpoint;
use crate::types::Body;

/// Large enough for the base64-encoded patch of a large object.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Responses of up to this size are bounded by the number of requests in flight.
const UNCHARGED_BYTES: usize = 64 << 10;
/// How much of an error response is quoted.
const MAX_ERROR_BYTES: usize = 2048;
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

/// Posts a review and reads the response, both within `timeout`.
pub async fn post(
    routes: &Arc<Routes>,
    endpoint: &Endpoint,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    send_review(routes, endpoint, body.into(), Instant::now() + timeout).await.map_err(|error| match error {
        ReadError::TooLarge => CallError::TooLarge,
        ReadError::Broken(why) => CallError::Transport { url: endpoint.url.clone(), why },
        ReadError::Error(error) => error,
    })
}

async fn send_review(
    routes: &Arc<Routes>,
    endpoint: &Endpoint,
    body: Bytes,
    deadline: Instant,
) -> Result<Bytes, ReadError> {
    let client = timeout_at(deadline, client_for(routes, endpoint)).await;
    let client = client.map_err(|_| broken(DEADLINE_EXCEEDED))?.map_err(broken)?;

    let without_scheme = endpoint.url.trim_start_matches("https://");
    let mut request = Request::post(&endpoint.url)
        .header(HOST, without_scheme.split(['/', '?']).next().unwrap_or_default())
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "application/json, */*")
        // Otherwise a write would fail whenever the webhook closes an idle connection at that moment.
        .extension(Repeatable)
        .body(body)
        .map_err(broken)?;
    let _span = crate::telemetry::client_span(&mut request);

    // The client enforces the deadline itself, so that it drops its other connections to a node that is gone.
    let response = match client.open(&request, deadline - Instant::now()).await {
        Ok(response) => response,
        Err(http_client::CallError::Timeout(_)) => return Err(broken(DEADLINE_EXCEEDED)),
        Err(
            http_client::CallError::Transport { why, .. }
            | http_client::CallError::ConnectionLost { why, .. },
        ) => return Err(broken(why)),
        Err(other) => return Err(broken(other)),
    };
    timeout_at(deadline, read_response(&routes.responses, response))
        .await
        .map_err(|_| broken(DEADLINE_EXCEEDED))?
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
    use crate::body::full;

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
