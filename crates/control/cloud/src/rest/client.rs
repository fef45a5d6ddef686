//! A client for one JSON API. It takes paths, never URLs, so its token goes only to the configured endpoint.

use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use tokio::time::Instant;
use transport::retry::Backoff;

use super::errors::parse_failure;
use super::token::Identity;
use crate::environment::Environment;
use crate::provider::{ProviderError, ProviderResult};
use crate::refresh::CredentialCache;
use crate::request::{HttpClient, RequestError, retry};

/// The most pages of one list.
pub(crate) const MAX_PAGES: usize = 500;
/// How long a call waits for an operation. A later call finds its result.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_BACKOFF: Backoff = Backoff::from_millis(250, 5000);
/// Besides these, everything that is not ASCII is escaped.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'#');

/// One request.
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    /// Below the endpoint, with the query.
    pub(crate) path: &'a str,
    pub(crate) body: Option<&'a Value>,
    /// `If-Match` or `If-None-Match`, and its value.
    pub(crate) precondition: Option<(&'a str, &'a str)>,
}

impl<'a> Call<'a> {
    pub(crate) fn new(method: Method, path: &'a str, body: Option<&'a Value>) -> Self {
        Self { method, path, body, precondition: None }
    }

    /// For messages: the method and the end of the path.
    pub(crate) fn describe(&self) -> String {
        let path = self.path.split('?').next().unwrap_or_default();
        let start = path.rmatch_indices('/').nth(1).map_or(0, |(index, _)| index + 1);
        format!("{} {}", self.method, &path[start..])
    }
}

pub(crate) struct RestClient {
    http: HttpClient,
    endpoint: String,
    identity: Box<dyn Identity>,
    tokens: CredentialCache<String>,
    clock: Clock,
    entropy: Entropy,
}

impl RestClient {
    pub(crate) fn new(
        http: HttpClient,
        endpoint: String,
        identity: Box<dyn Identity>,
        environment: &Environment,
    ) -> Self {
        let clock = environment.clock.clone();
        let entropy = environment.entropy.clone();
        Self { http, endpoint, identity, tokens: CredentialCache::new(clock.clone()), clock, entropy }
    }

    /// Sends a request. A write whose response is lost is not repeated: its caller reads the resource first.
    ///
    /// The future is boxed to keep those of its many callers small.
    pub(crate) fn send<'a>(
        &'a self,
        call: &'a Call<'a>,
    ) -> BoxFuture<'a, Result<Response<Value>, RequestError>> {
        Box::pin(async move {
            let mut is_renewed = false;
            loop {
                match retry(&self.entropy, call.method == Method::GET, || self.send_once(call)).await {
                    // The token was revoked or expired early, and `send_once` has dropped it.
                    Err(RequestError { status: 401, .. }) if !is_renewed => is_renewed = true,
                    result => return result,
                }
            }
        })
    }

    /// Reads a resource; `None` only if the cloud says that it does not exist.
    pub(crate) async fn get(&self, path: &str) -> ProviderResult<Option<Value>> {
        match self.send(&Call::new(Method::GET, path, None)).await {
            Ok(response) if response.body().is_object() => Ok(Some(response.into_body())),
            Ok(_) => Err(ProviderError::Transient(format!("GET {path}: the response is empty"))),
            Err(RequestError { error: ProviderError::NotFound(_), .. }) => Ok(None),
            Err(failure) => Err(failure.error),
        }
    }

    /// Polls an operation until `is_done`, and returns the last response. `Retry-After` sets the pace.
    pub(crate) async fn poll_operation(
        &self,
        path: &str,
        is_done: fn(&Response<Value>) -> bool,
    ) -> ProviderResult<Value> {
        let call = Call::new(Method::GET, path, None);
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let mut polls = 0;

        loop {
            let requested_delay = match self.send(&call).await.map_err(ProviderError::from) {
                Ok(response) if is_done(&response) => return Ok(response.into_body()),
                Ok(response) => retry_after(response.headers()),
                Err(ProviderError::Throttled { retry_after, .. }) => retry_after,
                // The operation is unknown, which says nothing about its resource.
                Err(ProviderError::NotFound(message)) => return Err(ProviderError::Transient(message)),
                Err(error) => return Err(error),
            };

            let delay = requested_delay.max(POLL_BACKOFF.delay(polls));
            if delay > deadline.saturating_duration_since(Instant::now()) {
                return Err(ProviderError::Transient(format!("{}: still in progress", call.describe())));
            }
            polls += 1;
            tokio::time::sleep(delay).await;
        }
    }

    fn build_request(&self, call: &Call<'_>, token: &str) -> http::Result<Request<Bytes>> {
        let path = utf8_percent_encode(call.path.trim_start_matches('/'), ESCAPED);
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(format!("{}/{path}", self.endpoint))
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .header(header::USER_AGENT, "skiff");

        if let Some((name, value)) = call.precondition {
            request = request.header(name, value);
        }
        if call.body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        request.body(Bytes::from(call.body.map(Value::to_string).unwrap_or_default()))
    }

    async fn send_once(&self, call: &Call<'_>) -> Result<Response<Value>, RequestError> {
        let operation = call.describe();
        let token = self.tokens.get(self.identity.token(&self.http, &self.clock)).await?;
        let request = self
            .build_request(call, &token)
            .map_err(|error| ProviderError::Permanent(format!("{operation}: {error}")))?;
        let (head, bytes) = self.http.send(&operation, request).await?.into_parts();

        let body = serde_json::from_slice(&bytes).ok().filter(Value::is_object);
        if !head.status.is_success() {
            if head.status == http::StatusCode::UNAUTHORIZED {
                self.tokens.invalidate();
            }
            return Err(parse_failure(&operation, head.status, &head.headers, &body.unwrap_or_default()));
        }

        if body.is_none() && !matches!(bytes.trim_ascii(), b"" | b"null") {
            let message = format!("{operation}: the response is not a JSON object");
            return Err(ProviderError::Transient(message).into());
        }
        Ok(Response::from_parts(head, body.unwrap_or_default()))
    }
}

fn retry_after(headers: &HeaderMap) -> Duration {
    http_client::retry::retry_after(headers).unwrap_or_default()
}

/// The error for a list that does not end. An incomplete list is never returned.
pub(crate) fn too_many_pages(path: &str) -> ProviderError {
    ProviderError::Transient(format!("{path}: the list has more than {MAX_PAGES} pages"))
}

/// The error for a resource that a call needs.
pub(crate) fn missing_resource_error(path: &str) -> ProviderError {
    ProviderError::NotFound(path.to_owned())
}

/// The error for a resource that has the name of one of the cluster's, but not its mark.
pub(crate) fn foreign_resource_error(path: &str) -> ProviderError {
    ProviderError::Permanent(format!("{path} was not created by this cluster, and is left unchanged"))
}
