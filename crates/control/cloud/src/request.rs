//! HTTP requests to clouds: limited in time and size, classified, and retried a few times. Redirects are not followed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_client::retry::{Failure, Retries, retry_after};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::environment::{SettingError, read_file};
use crate::provider::{ProviderError, ProviderResult};

/// The largest response that is read.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The longest part of a cloud's message that goes into events and logs.
const MAX_MESSAGE_CHARS: usize = 700;
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay after throttling without `Retry-After`.
const DEFAULT_THROTTLE_DELAY: Duration = Duration::from_secs(15);
/// The longest `Retry-After` that is honoured.
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(300);
/// The characters that are escaped in paths, queries and forms.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A failed request.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestError {
    /// The HTTP status; 0 without a response.
    pub status: u16,
    /// The cloud's error code, such as `InvalidVolume.NotFound`; empty without one.
    pub code: String,
    /// The classified error.
    pub error: ProviderError,
}

impl From<RequestError> for ProviderError {
    fn from(failure: RequestError) -> Self {
        failure.error
    }
}

impl From<ProviderError> for RequestError {
    fn from(error: ProviderError) -> Self {
        Self { status: 0, code: String::new(), error }
    }
}

/// An HTTP client with a connection pool. It honours `HTTPS_PROXY` and `NO_PROXY`.
#[derive(Clone)]
pub struct HttpClient(Arc<http_client::Client>);

impl HttpClient {
    /// A client that trusts the CAs of a provider's `caBundle`, or else the system's.
    pub fn new(ca_bundle: Option<&Path>) -> Result<Self, SettingError> {
        let mut authorities = String::new();
        if let Some(path) = ca_bundle {
            authorities = read_file(path).map_err(|error| SettingError::new("caBundle", error))?;
            if authorities.is_empty() {
                return Err(SettingError::new("caBundle", "the file is empty"));
            }
        }

        let client = http_client::Client::new(authorities.as_bytes())
            .map_err(|error| SettingError::new("caBundle", error))?;
        Ok(Self(Arc::new(client)))
    }

    /// Sends a request once, and returns a response of any status. Errors are `Transient`, and start with `operation`.
    pub async fn send(&self, operation: &str, request: Request<Bytes>) -> ProviderResult<Response<Bytes>> {
        self.send_within(operation, request, REQUEST_TIMEOUT).await
    }

    /// Like [`Self::send`], with another timeout.
    pub async fn send_within(
        &self,
        operation: &str,
        mut request: Request<Bytes>,
        timeout: Duration,
    ) -> ProviderResult<Response<Bytes>> {
        // hyper sends no length for an empty body, which some front ends reject with 411.
        if request.body().is_empty() && [Method::POST, Method::PUT].contains(request.method()) {
            request.headers_mut().insert(header::CONTENT_LENGTH, 0.into());
        }

        let response = self.0.send(request, MAX_RESPONSE_BYTES, timeout).await;
        response.map_err(|error| ProviderError::Transient(format!("{operation}: {error}")))
    }
}

/// Repeats `attempt` after transient errors and brief throttling, by the shared policy. A request that is not `repeatable`
/// is repeated only after throttling, when it certainly had no effect.
pub async fn retry<T, F>(
    entropy: &Entropy,
    repeatable: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, RequestError>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let mut retries = Retries::new(repeatable);
    loop {
        let failure = match attempt().await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };

        let kind = match failure.error {
            ProviderError::Transient(_) => Failure::Transient,
            ProviderError::Throttled { retry_after: DEFAULT_THROTTLE_DELAY, .. } => Failure::Throttled(None),
            ProviderError::Throttled { retry_after, .. } => Failure::Throttled(Some(retry_after)),
            _ => return Err(failure),
        };
        let Some(mut delay) = retries.next_delay(kind) else { return Err(failure) };
        // Workers that fail together must not retry together.
        if !matches!(kind, Failure::Throttled(Some(_))) {
            delay = delay.mul_f64(0.5 + entropy.unit_f64());
        }

        tracing::debug!(error = %failure.error, "retrying a cloud request");
        tokio::time::sleep(delay).await;
    }
}

/// Classifies a failed response by its status. A provider first checks for error codes that say more.
pub fn classify(status: StatusCode, headers: &HeaderMap, message: String) -> ProviderError {
    let message = printable(&message);
    if let Some(http_client::retry::Failure::Throttled(_)) =
        http_client::retry::Failure::of_response(status, headers)
    {
        return throttled(headers, message);
    }

    match status.as_u16() {
        401 => ProviderError::Unauthenticated(message),
        403 => ProviderError::Forbidden(message),
        404 => ProviderError::NotFound(message),
        408 | 409 | 412 | 500.. => ProviderError::Transient(message),
        _ => ProviderError::Permanent(message),
    }
}

/// A throttling error, with the response's `Retry-After`.
pub fn throttled(headers: &HeaderMap, message: String) -> ProviderError {
    let retry_after = retry_after(headers).unwrap_or(DEFAULT_THROTTLE_DELAY).min(MAX_THROTTLE_DELAY);
    ProviderError::Throttled { retry_after, message }
}

/// A cloud's message as one line of limited length.
pub fn printable(message: &str) -> String {
    let letters = message.chars().take(MAX_MESSAGE_CHARS);
    letters.map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// Escapes a path segment or a query value.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Encodes a form or a query.
pub fn encode_form(fields: &[(&str, &str)]) -> String {
    let pairs: Vec<String> =
        fields.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect();
    pairs.join("&")
}
