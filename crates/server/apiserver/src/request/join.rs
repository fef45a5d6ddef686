//! `/v1-skiff/join/OPERATION`: the hook through which the embedding program lets machines join with its server token.
//!
//! Such a machine has no credentials of the cluster yet, so these requests bypass authentication and authorization. The
//! hook authenticates each of them.

use std::fmt::Debug;
use std::time::Duration;

use api_machinery::status::ApiError;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use serde_json::Value;

use crate::auth::guesses::Source;
use crate::call::decode;
use crate::response::encode;
use crate::types::{Body, RequestBody};

/// The path, up to the operation.
pub const JOIN_PATH: &str = "/v1-skiff/join/";
const MAX_BODY_BYTES: usize = 4 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves requests to join.
pub trait JoinHandler: Debug + Send + Sync {
    /// Authenticates and serves a request. `client` has all permissions.
    fn handle<'a>(
        &'a self,
        client: kube::Client,
        source: Source,
        operation: &'a str,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Value, ApiError>>;
}

pub(crate) async fn serve(
    handler: &dyn JoinHandler,
    client: kube::Client,
    parts: Parts,
    body: RequestBody,
) -> Result<Response<Body>, ApiError> {
    if parts.method != Method::POST {
        return Err(ApiError::method_not_allowed());
    }

    let body = tokio::time::timeout(BODY_TIMEOUT, decode::read(&parts.headers, body, MAX_BODY_BYTES)).await;
    let body = body.map_err(|_| ApiError::timeout("timed out reading the request body", 1))??;
    let operation = parts.uri.path().strip_prefix(JOIN_PATH).unwrap_or_default();
    let result = handler.handle(client, Source::of(&parts), operation, &body.bytes).await?;

    let mut response = encode::text_response(StatusCode::OK, result.to_string());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
