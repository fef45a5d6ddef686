//! Sends TokenReviews and SubjectAccessReviews to a webhook: with retries, and once for concurrent requests that are equal.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::untrusted_json;
use bytes::Bytes;
use http_client::{CallError, Webhook};
use offload::Mutex;
use serde_json::{Value, json};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::cache::Digest;

const MAX_ATTEMPTS: u32 = 5;
const BACKOFF: Backoff = Backoff::from_millis(100, 1000);
/// A webhook counts as stalled from a call that timed out or failed after this long, until a call ends otherwise.
const STALL_TIME: Duration = Duration::from_secs(5);
/// The concurrent calls to a stalled webhook. Others fail at once, so that they do not occupy the server.
const MAX_PROBES: usize = 4;
/// The different reviews that may be running.
const MAX_PENDING: usize = 1024;

/// Why a review has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReviewError {
    #[error(transparent)]
    Call(#[from] CallError),
    /// The response is not a review. The text does not quote it.
    #[error("invalid response from the webhook: {0}")]
    Malformed(String),
    #[error("the webhook is not responding")]
    Stalled,
    #[error("too many calls to the webhook are pending")]
    Overloaded,
}

/// The `status` of the response, or why there is none.
type Outcome = Result<Arc<Value>, ReviewError>;

/// The client of one webhook.
pub struct ReviewClient {
    webhook: Webhook,
    api_version: String,
    kind: &'static str,
    timeout: Duration,
    in_flight: Mutex<BTreeMap<Digest, Weak<OnceCell<Outcome>>>>,
    stalled: AtomicBool,
    probes: Semaphore,
}

impl ReviewClient {
    pub fn new(
        kubeconfig: &Path,
        api_version: String,
        kind: &'static str,
        timeout: Duration,
    ) -> Result<Self> {
        let path = std::path::absolute(kubeconfig).with_context(|| kubeconfig.display().to_string())?;
        Ok(ReviewClient {
            webhook: Webhook::from_kubeconfig(&path)?,
            api_version,
            kind,
            timeout,
            in_flight: Mutex::default(),
            stalled: AtomicBool::new(false),
            probes: Semaphore::new(MAX_PROBES),
        })
    }

    /// The status for `spec`. Concurrent callers with the same `key` share one call.
    pub async fn review(&self, key: Digest, spec: &Value) -> Outcome {
        let shared = self.shared_call(key).ok_or(ReviewError::Overloaded)?;
        shared.get_or_init(|| self.call(spec)).await.clone()
    }

    fn shared_call(&self, key: Digest) -> Option<Arc<OnceCell<Outcome>>> {
        let mut in_flight = self.in_flight.lock();
        if let Some(call) = in_flight.get(&key).and_then(Weak::upgrade)
            && !call.initialized()
        {
            return Some(call);
        }

        in_flight.retain(|_, call| call.strong_count() > 0);
        if in_flight.len() >= MAX_PENDING {
            return None;
        }

        let call = Arc::new(OnceCell::new());
        in_flight.insert(key, Arc::downgrade(&call));
        Some(call)
    }

    async fn call(&self, spec: &Value) -> Outcome {
        let _probe = if self.stalled.load(Ordering::Relaxed) {
            Some(self.probes.try_acquire().map_err(|_| ReviewError::Stalled)?)
        } else {
            None
        };
        let review = json!({"apiVersion": self.api_version, "kind": self.kind, "metadata": {}, "spec": spec});
        let body = Bytes::from(review.to_string());

        let started = Instant::now();
        let mut attempts = 0;
        let result = loop {
            let result =
                self.webhook.post(body.clone(), self.timeout.saturating_sub(started.elapsed())).await;
            let delay = BACKOFF.delay(attempts);
            attempts += 1;
            let has_time = attempts < MAX_ATTEMPTS && started.elapsed() + delay < self.timeout;
            if !(has_time && result.as_ref().is_err_and(is_transient)) {
                break result;
            }
            tokio::time::sleep(delay).await;
        };

        let stalled = result.is_err() && started.elapsed() >= self.timeout.min(STALL_TIME);
        self.stalled.store(stalled, Ordering::Relaxed);
        parse_status(&result?, self.kind).map(Arc::new)
    }
}

/// As in upstream's `DefaultShouldRetry`, a refused connection is not retried.
fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Status { code, .. } => matches!(code, 429 | 500 | 504),
        CallError::ConnectionLost { .. } => true,
        _ => false,
    }
}

/// The `status` of a response, which is null if there is none.
fn parse_status(response: &[u8], kind: &str) -> Result<Value, ReviewError> {
    let malformed = |why: &str| ReviewError::Malformed(why.to_owned());
    let review = untrusted_json::from_slice(response).map_err(|_| malformed("the body is not JSON"))?;
    let Value::Object(mut review) = review else { return Err(malformed("the body is not a JSON object")) };
    if review.get("kind").is_some_and(|found| found != kind && found != "") {
        return Err(malformed(&format!("the kind is not {kind}")));
    }
    Ok(review.remove("status").unwrap_or_default())
}

/// A field of a response, which may be absent or null.
pub fn decode_field<T: serde::de::DeserializeOwned + Default>(
    object: &Value,
    name: &str,
) -> Result<T, ReviewError> {
    let wrong = || ReviewError::Malformed(format!("{name} or its parent has the wrong type"));
    match &object[name] {
        Value::Null if object.is_null() || object.is_object() => Ok(T::default()),
        Value::Null => Err(wrong()),
        value => T::deserialize(value).map_err(|_| wrong()),
    }
}

/// Cuts text from another server or a client to a length that suits a log record or an error.
pub fn truncate_message(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(2048));
    text
}
