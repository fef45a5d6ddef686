//! `/v1-skiff/upgrade/`: the requests of `skiff upgrade --cluster`. Those below `agents/NODE/` go through that node's tunnel,
//! and all others to a hook of the embedding program.
//!
//! They run a program as root on every machine, and so need an administrator.

use std::fmt::Debug;
use std::time::Duration;

use api_client::tunnel::MAX_REQUEST_BYTES;
use api_machinery::status::ApiError;
use api_machinery::untrusted_json;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use serde_json::Value;

use crate::auth::authz;
use crate::call::decode;
use crate::egress::Routes;
use crate::response::encode;
use crate::types::{Body, Gate, RequestBody, UserInfo};

/// The prefix of the paths.
pub const UPGRADE_PATH: &str = "/v1-skiff/upgrade/";
/// The time for reading the body, and for an agent's response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Serves the requests that concern servers.
pub trait UpgradeHandler: Debug + Send + Sync {
    /// Serves a cluster administrator's request. `path` is what follows [`UPGRADE_PATH`].
    fn handle<'a>(&'a self, path: &'a str, body: Bytes) -> BoxFuture<'a, Result<Value, ApiError>>;
}

pub(crate) async fn serve(
    handler: &dyn UpgradeHandler,
    gate: &dyn Gate,
    routes: &Routes,
    user: &UserInfo,
    parts: Parts,
    body: RequestBody,
) -> Result<Response<Body>, ApiError> {
    authz::require_administrator(gate, user).await?;
    if parts.method != Method::POST {
        return Err(ApiError::method_not_allowed());
    }

    let body = tokio::time::timeout(TIMEOUT, decode::read(&parts.headers, body, MAX_REQUEST_BYTES)).await;
    let body = body.map_err(|_| ApiError::timeout("timed out reading the request body", 1))??;
    let body = Bytes::copy_from_slice(&body.bytes);

    let path = parts.uri.path().strip_prefix(UPGRADE_PATH).unwrap_or_default();
    let result = match path.strip_prefix("agents/").and_then(|rest| rest.split_once('/')) {
        Some((node, operation)) => call_agent(routes, node, operation, body).await?,
        None => handler.handle(path, body).await?,
    };
    let mut response = encode::text_response(StatusCode::OK, result.to_string());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

async fn call_agent(routes: &Routes, node: &str, operation: &str, body: Bytes) -> Result<Value, ApiError> {
    let response = tokio::time::timeout(TIMEOUT, routes.post_to_agent(node, operation, body)).await;
    let response = response.map_err(|_| ApiError::service_unavailable("the node did not respond"))??;

    // The node's own code is not passed on: a 401, say, would be taken for the server's.
    let text = String::from_utf8_lossy(response.body()).into_owned();
    match response.status() {
        StatusCode::OK => untrusted_json::from_str(&text)
            .map_err(|error| ApiError::bad_request(format!("invalid response from the node: {error}"))),
        StatusCode::SERVICE_UNAVAILABLE => Err(ApiError::service_unavailable(text)),
        _ => Err(ApiError::bad_request(text)),
    }
}
