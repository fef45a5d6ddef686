//! Helpers that create and wrap HTTP bodies.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full};

use crate::types::{Body, BoxError};

/// The result of polling a body.
pub type PolledFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Wraps a body so that `poll` decides when it is polled and sees its frames. `poll` must not change their length.
pub fn intercepted(
    body: Body,
    poll: impl FnMut(Pin<&mut Body>, &mut Context<'_>) -> PolledFrame + Send + Unpin + 'static,
) -> Body {
    intercepted_after(None, body, poll)
}

/// Like [`intercepted`], for a body whose `first` frame was already taken.
pub fn intercepted_after(
    first: Option<Result<Frame<Bytes>, BoxError>>,
    body: Body,
    poll: impl FnMut(Pin<&mut Body>, &mut Context<'_>) -> PolledFrame + Send + Unpin + 'static,
) -> Body {
    InterceptedBody { first, body, poll }.boxed_unsync()
}

/// The length of the data that a poll has yielded.
pub fn data_length(polled: &PolledFrame) -> u64 {
    match polled {
        Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(0, |data| data.len() as u64),
        _ => 0,
    }
}

struct InterceptedBody<F> {
    first: Option<Result<Frame<Bytes>, BoxError>>,
    body: Body,
    poll: F,
}

impl<F: FnMut(Pin<&mut Body>, &mut Context<'_>) -> PolledFrame + Unpin> http_body::Body
    for InterceptedBody<F>
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> PolledFrame {
        let InterceptedBody { first, body, poll } = self.get_mut();
        match first.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => poll(Pin::new(body), context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let Some(rest) = self.body.size_hint().exact() else { return SizeHint::default() };
        let first = match &self.first {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        SizeHint::with_exact(rest + first as u64)
    }
}

/// Wraps a body so that it holds `kept`, such as a permit, until it is dropped.
pub fn with_guard(body: Body, kept: impl Send + 'static) -> Body {
    let hold = move |frame| {
        let _held = &kept;
        frame
    };
    body.map_frame(hold).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::types::Permit;

    #[test]
    fn a_permit_is_kept_for_as_long_as_the_body_is() {
        let permit = Arc::new(());
        let body = with_guard(full(Bytes::from_static(b"a")), Permit::holding(permit.clone()));
        assert_eq!(Arc::strong_count(&permit), 2);
        drop(body);
        assert_eq!(Arc::strong_count(&permit), 1);
    }
}
