//! Requests to the API server, bounded in time and size.

use std::time::Duration;

use api_client::connect::NoRetry;
use api_machinery::value_ext::ValueExt;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use serde_json::Value;
use tokio::time::timeout;

use crate::containment::Failure;

pub const JSON: &str = "application/json";
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response, or event of a watch.
pub const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// No single object is larger.
const MAX_OBJECT_BYTES: usize = 4 << 20;
/// The most memory that a larger response may take once it is decoded.
const MAX_DECODED_BYTES: u64 = 512 << 20;

/// Why there is no data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("the API server has not responded yet")]
    Loading,
    #[error("{message}")]
    Refused { code: u16, message: String },
    #[error("cannot reach the API server: {0}")]
    Unreachable(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NoSuchPage(&'static str),
    #[error("the API server's response is too large for the console")]
    TooLarge,
    #[error("the search for problems timed out; choose a namespace, or run `skiff why`")]
    RulesTimedOut,
    #[error(transparent)]
    Contained(#[from] Failure),
}

impl Unavailable {
    pub fn has_code(&self, wanted: u16) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == wanted)
    }

    /// Whether earlier data is still the best that there is.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable(_))
    }
}

impl From<why::Error> for Unavailable {
    fn from(error: why::Error) -> Self {
        let message = error.to_string();
        match error {
            why::Error::Api(kube::Error::Api(status)) => Self::Refused { code: status.code, message },
            why::Error::Api(kube::Error::Service(_) | kube::Error::HyperError(_)) => {
                Self::Unreachable(message)
            }
            _ => Self::Invalid(message),
        }
    }
}

impl From<kube::Error> for Unavailable {
    fn from(error: kube::Error) -> Self {
        why::Error::from(error).into()
    }
}

impl From<serde_json::Error> for Unavailable {
    fn from(error: serde_json::Error) -> Self {
        Self::Invalid(format!("the API server's response is invalid: {error}"))
    }
}

impl From<tokio::time::error::Elapsed> for Unavailable {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::Unreachable("the request timed out".to_owned())
    }
}

async fn send(client: &Client, request: http::Result<Request<Body>>) -> Result<Body, Unavailable> {
    let request = request.map_err(kube::Error::HttpError)?;
    let response = timeout(REQUEST_TIMEOUT, Box::pin(client.send(request))).await??;
    if response.status().is_success() { Ok(response.into_body()) } else { Err(read_refusal(response).await) }
}

async fn read_refusal(response: http::Response<Body>) -> Unavailable {
    let status = response.status();
    let details = match collect(response.into_body()).await {
        Ok(body) => parse(&body).unwrap_or_default(),
        Err(problem) => return problem,
    };
    let message = reason_of(&details).unwrap_or_else(|| status.to_string());
    Unavailable::Refused { code: status.as_u16(), message }
}

/// The part of a Status that tells a user why.
fn reason_of(status: &Value) -> Option<String> {
    let reason = match status.array_at("/details/causes") {
        // The message does not name the budget.
        [cause] if cause["reason"] == "DisruptionBudget" => cause["message"].as_str(),
        // The message repeats the whole patched object.
        [cause] if cause["field"] == "patch" => after_invalid_value(cause.str_field("message")),
        _ => None,
    };
    reason.or(status["message"].as_str()).map(str::to_owned)
}

/// The detail of `Invalid value: "VALUE": DETAIL`.
fn after_invalid_value(message: &str) -> Option<&str> {
    let mut rest = message.strip_prefix("Invalid value: \"")?.chars();
    loop {
        match rest.next()? {
            '"' => return rest.as_str().strip_prefix(": "),
            '\\' => _ = rest.next(),
            _ => {}
        }
    }
}

pub async fn collect(body: Body) -> Result<Vec<u8>, Unavailable> {
    collect_at_most(body, MAX_RESPONSE_BYTES).await
}

pub async fn collect_at_most(mut body: Body, max_bytes: usize) -> Result<Vec<u8>, Unavailable> {
    let mut bytes = Vec::new();
    while timeout(REQUEST_TIMEOUT, read_more(&mut body, &mut bytes)).await?? {
        if bytes.len() > max_bytes {
            return Err(Unavailable::TooLarge);
        }
    }
    Ok(bytes)
}

/// Appends the next part of a body. Returns `false` at its end.
pub async fn read_more(body: &mut Body, buffer: &mut Vec<u8>) -> Result<bool, Unavailable> {
    let Some(frame) = body.frame().await else { return Ok(false) };
    if let Some(data) = frame?.data_ref() {
        buffer.extend_from_slice(data);
    }
    if buffer.len() > MAX_RESPONSE_BYTES { Err(Unavailable::TooLarge) } else { Ok(true) }
}

pub fn parse(bytes: &[u8]) -> Result<Value, Unavailable> {
    if bytes.len() > MAX_OBJECT_BYTES && why::decoded_size(bytes) > MAX_DECODED_BYTES {
        return Err(Unavailable::TooLarge);
    }
    Ok(api_machinery::encode::parse_nested(bytes)?)
}

/// Starts a GET whose response is a stream.
pub async fn open(client: &Client, path: &str, accept: &str) -> Result<Body, Unavailable> {
    send(client, Request::get(path).header(ACCEPT, accept).body(Body::empty())).await
}

pub async fn get_bytes(client: &Client, path: &str, accept: &str) -> Result<Vec<u8>, Unavailable> {
    collect(open(client, path, accept).await?).await
}

pub async fn get(client: &Client, path: &str) -> Result<Value, Unavailable> {
    parse(&get_bytes(client, path, JSON).await?)
}

/// Sends JSON. A PATCH is a JSON patch if the body is a list, and else a merge patch.
pub async fn write(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value, Unavailable> {
    let content_type = match method {
        Method::PATCH if body.is_array() => "application/json-patch+json",
        Method::PATCH => "application/merge-patch+json",
        _ => JSON,
    };
    write_as(client, method, path, content_type, body).await
}

pub async fn write_as(
    client: &Client,
    method: Method,
    path: &str,
    content_type: &str,
    body: &Value,
) -> Result<Value, Unavailable> {
    // A 429 is also how a PodDisruptionBudget refuses an eviction, which the user should learn.
    let request =
        Request::builder().method(method).uri(path).header(CONTENT_TYPE, content_type).extension(NoRetry);
    let response = send(client, request.body(body.to_string().into_bytes().into())).await?;
    parse(&collect(response).await?)
}

/// Removes `managedFields`, which is half of an object and no page shows.
pub fn strip_managed_fields(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_that_would_grow_too_much_is_not_decoded() {
        let list = format!("[{}0]", r#"{"":0},"#.repeat(1 << 20));
        assert_eq!(parse(list.as_bytes()).err(), Some(Unavailable::TooLarge));
    }
}
