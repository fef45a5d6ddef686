//! `/v1-skiff/store`: streams the whole store for `skiff snapshot save`, through a hook of the embedding program.
//!
//! The stream has every Secret. Roles often grant `get` on all non-resource URLs, so it also requires `system:masters`.

use std::fmt::Debug;

use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::StreamExt;
use http::Response;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::mpsc;

use crate::types::{Body, BoxError, UserInfo};

/// The path of the stream.
pub const DUMP_PATH: &str = "/v1-skiff/store";
const ADMINISTRATORS: &str = "system:masters";

/// Produces the stream, in a format that shows whether it is complete.
pub trait DumpSource: Debug + Send + Sync {
    /// Starts a stream. `None` if too many are running.
    fn start(&self) -> Option<mpsc::Receiver<Bytes>>;
}

pub(crate) fn serve(source: Option<&dyn DumpSource>, user: &UserInfo) -> Result<Response<Body>, ApiError> {
    let source = source.ok_or_else(ApiError::no_such_path)?;
    if !user.in_group(ADMINISTRATORS) {
        let why = format!("only {ADMINISTRATORS} may get {DUMP_PATH}");
        return Err(ApiError::forbidden("", "", "", why));
    }

    let mut pieces =
        source.start().ok_or_else(|| ApiError::too_many_requests("other snapshots are running", 5))?;
    let frames = futures::stream::poll_fn(move |context| pieces.poll_recv(context))
        .map(|piece| Ok::<_, BoxError>(http_body::Frame::data(piece)));

    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
