//! Keeps an HTTP/1.1 connection usable after a request was refused without reading its body.
//!
//! hyper closes such a connection without notice. The client's next request would fail, and a client that is still
//! sending would get a reset instead of the response. Like Go's server, this reads the rest or announces the close.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, EXPECT, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, Version};
use http_body::{Body, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

use crate::types::RequestBody;
use crate::types::body::PolledFrame;

/// The largest body that the API accepts.
const MAX_DISCARDED_BYTES: u64 = 3 << 20;
/// How long a response waits for the rest of its request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Receives what the handler leaves of a request's body.
pub struct UnreadBody {
    rest: oneshot::Receiver<Incoming>,
    /// Such a client sends its body only once it is read.
    expects_continue: bool,
}

/// Returns the body for the handler, and the receiver of its rest if the connection depends on that.
pub fn track(parts: &Parts, body: Incoming) -> (RequestBody, Option<UnreadBody>) {
    if parts.version == Version::HTTP_2 || body.is_end_stream() {
        return (body.map_err(Into::into).boxed_unsync(), None);
    }

    let (sender, rest) = oneshot::channel();
    let unread = UnreadBody { rest, expects_continue: parts.headers.contains_key(EXPECT) };
    (TrackedBody(Some((body, sender))).boxed_unsync(), Some(unread))
}

impl UnreadBody {
    /// Discards the rest of the body, or adds `Connection: close` to the response's headers.
    pub async fn finish(mut self, response: &mut HeaderMap) {
        // Otherwise the body was read, or a proxy is still forwarding it.
        let Ok(rest) = self.rest.try_recv() else { return };

        if self.expects_continue || tokio::time::timeout(DISCARD_TIMEOUT, discard(rest)).await != Ok(true) {
            response.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
    }
}

/// Returns whether the body ended within the limit.
async fn discard(mut body: Incoming) -> bool {
    let mut discarded: u64 = 0;
    while discarded.saturating_add(body.size_hint().lower()) <= MAX_DISCARDED_BYTES {
        match body.frame().await {
            Some(Ok(frame)) => discarded += frame.data_ref().map_or(0, |data| data.len() as u64),
            Some(Err(_)) => return false,
            None => return true,
        }
    }
    false
}

/// Holds the body until its end, and passes it on if it is dropped earlier.
struct TrackedBody(Option<(Incoming, oneshot::Sender<Incoming>)>);

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = crate::types::BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PolledFrame {
        let Some((body, _)) = &mut self.0 else { return Poll::Ready(None) };

        let polled = Pin::new(&mut *body).poll_frame(context);
        if body.is_end_stream() || matches!(polled, Poll::Ready(None)) {
            self.0 = None;
        }
        polled.map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some((body, sender)) = self.0.take() {
            // There is no receiver once the response has started.
            drop(sender.send(body));
        }
    }
}
