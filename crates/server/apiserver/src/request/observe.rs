//! Follows a request from its arrival to the end of its response, for metrics, the audit log and traces.
//!
//! The pipeline lends the request's attributes to each step, so an observer copies only what it needs.

use std::sync::{Arc, OnceLock};
use std::task::Poll;

use http::request::Parts;
use http::{Method, Response, StatusCode, Uri};
use http_body::Body as _;
use tokio::time::Instant;

use super::metrics::RequestMetrics;
use crate::types::body::{data_length, intercepted};
use crate::types::telemetry::{self, RequestScope};
use crate::types::{Body, RequestInfo, UserInfo};

/// What is known about a request so far. It is dropped when the request ends, which includes a client that disconnects
/// before the response, and the end of a watch, a streamed list or an upgraded connection.
pub struct Observation {
    pub started: Instant,
    pub method: Method,
    pub target: Uri,
    /// `None` until the response's headers are ready.
    pub status: Option<StatusCode>,
    /// The bytes of the response body that were handed to the transport.
    pub response_bytes: u64,
    /// Keeps the audit record and the span open.
    _scope: Option<Arc<RequestScope>>,
    pub metrics: RequestMetrics,
}

/// Keeps the [`Observation`] of an upgraded connection. The request ends when the last clone is dropped.
pub type UpgradeSlot = Arc<OnceLock<Observation>>;

impl Observation {
    /// The request has arrived.
    pub fn received(parts: &Parts) -> Observation {
        Observation {
            started: Instant::now(),
            method: parts.method.clone(),
            target: parts.uri.clone(),
            status: None,
            response_bytes: 0,
            _scope: telemetry::current_scope(),
            metrics: RequestMetrics::new(&parts.method),
        }
    }

    /// The path and the query are valid.
    pub fn parsed(&mut self, info: &RequestInfo) {
        tracing::trace!(verb = info.verb, path = info.path, "request received");
    }

    /// The user is known, after impersonation. Flow control and authorization follow.
    pub fn authenticated(&mut self, user: &UserInfo, info: &RequestInfo) {
        tracing::trace!(user = user.name, path = info.path, "request authenticated");
    }

    /// The response's headers are ready. A response of known length ends the request now.
    pub fn responded(mut self, response: Response<Body>, upgrade: Option<UpgradeSlot>) -> Response<Body> {
        self.status = Some(response.status());

        if let Some(slot) = upgrade
            && response.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            slot.get_or_init(|| self);
            return response;
        }
        if let Some(length) = response.body().size_hint().exact() {
            self.response_bytes = length;
            return response;
        }

        // The request ends when the body does, or is dropped.
        let mut observation = Some(self);
        response.map(|body| {
            intercepted(body, move |body, context| {
                let polled = body.poll_frame(context);
                match (&polled, &mut observation) {
                    (Poll::Ready(Some(Ok(_))), Some(observation)) => {
                        observation.response_bytes += data_length(&polled)
                    }
                    (Poll::Ready(_), observation) => *observation = None,
                    (Poll::Pending, _) => {}
                }
                polled
            })
        })
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        self.metrics.finish(self.status, self.response_bytes, self.started.elapsed());
        tracing::debug!(
            method = %self.method,
            path = self.target.path(),
            code = self.status.map(|status| status.as_u16()),
            bytes = self.response_bytes,
            elapsed = ?self.started.elapsed(),
            "request completed"
        );
    }
}
