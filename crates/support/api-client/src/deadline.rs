//! Gives every API request that is not a watch or a stream a deadline, which covers the body of its response too.
//!
//! Without one, a single response that never ends would occupy a controller's worker for ever.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep};
use tower::BoxError;

/// Longer than the API server's default timeout of a minute, because the server's error says more than ours.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(75);

/// An extension of a request whose response may take any time, although its URL does not show that.
#[derive(Clone, Copy, Debug)]
pub struct Streaming;

#[derive(Debug, thiserror::Error)]
#[error("the API server did not complete the request within {} seconds", REQUEST_TIMEOUT.as_secs())]
struct DeadlineExceeded;

/// Whether a request is a watch or a stream.
pub(crate) fn is_long_running<B>(request: &Request<B>) -> bool {
    let mut parameters = api_machinery::query::pairs(request.uri().query().unwrap_or_default());
    request.extensions().get::<Streaming>().is_some()
        || parameters
            .any(|(name, value)| matches!((&*name, &*value), ("watch", "true" | "1") | ("follow", "true")))
}

/// When a request fails, if ever.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Option<Instant>);

impl Deadline {
    /// The deadline of a request that is sent now.
    pub fn of<B>(request: &Request<B>) -> Deadline {
        Deadline(if is_long_running(request) { None } else { Some(Instant::now() + REQUEST_TIMEOUT) })
    }

    /// Waits for the headers of the response, and passes the rest of the time on to its body.
    pub async fn enforce<B>(
        self,
        sending: impl Future<Output = Result<Response<B>, BoxError>> + Unpin,
    ) -> Result<Response<DeadlineBody<B>>, BoxError> {
        let response = match self.0 {
            Some(deadline) => {
                tokio::time::timeout_at(deadline, sending).await.map_err(|_| DeadlineExceeded)??
            }
            None => sending.await?,
        };
        Ok(response.map(|body| DeadlineBody { body, deadline: self, timer: None }))
    }
}

/// The body of a response. It fails if it has to wait for data beyond the deadline.
pub struct DeadlineBody<B> {
    body: B,
    deadline: Deadline,
    /// Started on the first wait, since most bodies arrive with their headers.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B: Body<Error: Into<BoxError>> + Unpin> Body for DeadlineBody<B> {
    type Data = B::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context).map_err(Into::into);
        let (Poll::Pending, Some(deadline)) = (&polled, self.deadline.0) else { return polled };

        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Some(Err(DeadlineExceeded.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// When a request fails whose headers take `delay` and whose body never ends; `None` if it lasts an hour.
    async fn time_to_failure(request: http::request::Builder, delay: Duration) -> Option<Duration> {
        let started = Instant::now();
        let deadline = Deadline::of(&request.body(()).expect("a request"));
        let sending = Box::pin(async {
            tokio::time::sleep(delay).await;
            let frames = futures::stream::pending::<Result<Frame<Bytes>, BoxError>>();
            Ok(Response::new(StreamBody::new(frames)))
        });

        let reading = async { deadline.enforce(sending).await?.into_body().collect().await };
        let outcome = tokio::time::timeout(Duration::from_hours(1), reading).await.ok()?;
        assert!(outcome.is_err_and(|error| error.is::<DeadlineExceeded>()));
        Some(started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_watches_and_streams_outlast_the_deadline() {
        for delay in [REQUEST_TIMEOUT / 2, REQUEST_TIMEOUT * 2] {
            for target in ["/pods", "/pods?watch=false", "/pods?labelSelector=watch=true"] {
                assert_eq!(
                    time_to_failure(Request::get(target), delay).await,
                    Some(REQUEST_TIMEOUT),
                    "{target}"
                );
            }
            for target in ["/pods?&watch=true&timeoutSeconds=290", "/pods/a/log?follow=true"] {
                assert_eq!(time_to_failure(Request::get(target), delay).await, None, "{target}");
            }
            assert_eq!(time_to_failure(Request::get("/store").extension(Streaming), delay).await, None);
        }
    }
}
