//! Requests to token endpoints and metadata services.

use std::path::Path;

use api_machinery::clock::Clock;
use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use bytes::Bytes;
use http::Request;
use http_client::retry::Repeatable;
use jiff::SignedDuration;
use serde_json::Value;

use super::json::Fields;
use crate::environment::read_file;
use crate::provider::{ProviderError, ProviderResult};
use crate::refresh::Expiring;
use crate::request::{HttpClient, classify, encode_form};

/// The longest that a token is trusted to last, in seconds.
const MAX_LIFETIME: i64 = 24 * 3600;

/// A way to get access tokens.
#[async_trait]
pub(crate) trait Identity: Send + Sync {
    /// Gets a new token. Files are read again each time, so that they can be rotated.
    async fn token(&self, http: &HttpClient, clock: &Clock) -> ProviderResult<Expiring<String>>;
}

/// Sends a GET, or with a body a POST, and returns the text of a successful response.
pub(crate) async fn fetch(
    http: &HttpClient,
    url: &str,
    headers: &[(&str, &str)],
    body: Option<String>,
) -> ProviderResult<String> {
    let operation = url.split('?').next().unwrap_or_default();
    let mut builder =
        if body.is_some() { Request::post(url).extension(Repeatable) } else { Request::get(url) };
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    let request = builder
        .body(Bytes::from(body.unwrap_or_default()))
        .map_err(|error| ProviderError::Unauthenticated(format!("{operation}: {error}")))?;

    let response = http.send(operation, request).await?;
    let status = response.status();
    let text = String::from_utf8_lossy(response.body());
    if status.is_success() {
        return Ok(text.into_owned());
    }

    // Only the error's own fields are reported, because a response may repeat the request.
    let body: Value = serde_json::from_str(&text).unwrap_or_default();
    let mut message = format!("{operation}: {status}");
    for cause in ["/error", "/error_description", "/error/message"].map(|pointer| body.str_at(pointer)) {
        if !cause.is_empty() {
            message = format!("{message}: {cause}");
        }
    }

    Err(match classify(status, response.headers(), message) {
        ProviderError::Permanent(message)
        | ProviderError::NotFound(message)
        | ProviderError::Forbidden(message) => ProviderError::Unauthenticated(message),
        error => error,
    })
}

/// Posts an OAuth 2.0 grant.
pub(crate) async fn post_grant(
    http: &HttpClient,
    clock: &Clock,
    url: &str,
    fields: &[(&str, &str)],
) -> ProviderResult<Expiring<String>> {
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    parse(&fetch(http, url, &headers, Some(encode_form(fields))).await?, clock)
}

/// Reads an OAuth 2.0 token response, or that of Google's `generateAccessToken`.
pub(crate) fn parse(response: &str, clock: &Clock) -> ProviderResult<Expiring<String>> {
    let body = serde_json::from_str::<Value>(response).unwrap_or_default();
    let now = clock.now();
    let Some(token) = body["access_token"].as_str().or(body["accessToken"].as_str()) else {
        return Err(ProviderError::Unauthenticated(
            "the token endpoint's response has no access token".to_owned(),
        ));
    };

    let expires = match body.i64_at("/expires_in") {
        seconds @ 1.. => now.checked_add(SignedDuration::from_secs(seconds.min(MAX_LIFETIME))).ok(),
        _ => body.str_at("/expireTime").parse().ok(),
    };
    Ok(Expiring { value: token.to_owned(), expires })
}

/// Reads a file with a key or a token.
pub(crate) fn read_secret(path: &str) -> ProviderResult<String> {
    let text =
        read_file(Path::new(path)).map_err(|error| ProviderError::Unauthenticated(error.to_string()))?;
    Ok(text.trim().to_owned())
}
