//! The loopback client, through which the server's own controllers write like any other client.

use std::sync::Arc;

use api_machinery::clock::Clock;
use http::Request;
use serde_json::Value;

use crate::storage::watch::Cache;
use crate::types::UserInfo;
use crate::types::lifecycle::Lifecycle;

/// The dependencies that all of the server's controllers share.
#[derive(Clone)]
pub(crate) struct ControllerContext {
    /// Acts as [`identity`].
    pub client: kube::Client,
    pub cache: Arc<Cache>,
    pub clock: Clock,
    pub lifecycle: Arc<Lifecycle>,
}

/// The identity of the server's own requests.
pub fn identity() -> UserInfo {
    UserInfo::new("system:apiserver", &["system:masters", "system:authenticated"])
}

/// Builds a request with a JSON body.
pub(crate) fn json_request(method: &str, path: &str, object: &Value) -> Request<Vec<u8>> {
    Request::builder()
        .method(method)
        .uri(path)
        .header(http::header::CONTENT_TYPE, "application/json")
        // It names the field manager.
        .header(http::header::USER_AGENT, "kube-apiserver")
        .body(object.to_string().into_bytes())
        .expect("the path consists of validated names")
}

pub(crate) fn merge_patch(path: &str, patch: &Value) -> Request<Vec<u8>> {
    let mut request = json_request("PATCH", path, patch);
    let media = "application/merge-patch+json";
    request.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(media));
    request
}
