//! Retries requests that get a 429 with `Retry-After`, as client-go does. Such a request had no effect, so any method
//! may be retried.
//!
//! Other failures are not retried: only the caller knows whether that is safe.

use std::time::Duration;

use http::{Request, Response, StatusCode};
use kube::client::Body;

/// The most attempts of one request.
const MAX_ATTEMPTS: usize = 10;
/// The longest `Retry-After` that is honoured.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);

/// An extension of a request whose sender handles a 429 itself.
#[derive(Clone, Copy, Debug)]
pub struct NoRetry;

/// Sends a request, retrying while it is throttled.
pub(crate) async fn send_with_retries<B, E, F>(
    mut request: Request<Body>,
    send: impl Fn(Request<Body>) -> F,
) -> Result<Response<B>, E>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    for _ in 1..MAX_ATTEMPTS {
        let copy =
            if request.extensions().get::<NoRetry>().is_some() { None } else { try_clone_request(&request) };
        let response = send(request).await?;
        match (retry_after(&response), copy) {
            (Some(pause), Some(copy)) => {
                tokio::time::sleep(pause).await;
                request = copy;
            }
            _ => return Ok(response),
        }
    }
    send(request).await
}

/// Clones a request, unless its body is a stream.
fn try_clone_request(request: &Request<Body>) -> Option<Request<Body>> {
    let mut copy = Request::new(request.body().try_clone()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    Some(copy)
}

/// The `Retry-After` of a throttled response.
fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    if response.status() != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }
    Some(http_client::retry::retry_after(response.headers())?.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::Instant;

    use super::*;

    /// Sends to a server that throttles `busy` times. Returns the last status, the number of attempts and the elapsed
    /// time.
    async fn send_request(busy: usize, code: u16, after: &str) -> (u16, usize, u64) {
        let requested = Cell::new(0);
        let began = Instant::now();
        let request =
            Request::post("/a?b").header("c", "d").body(Body::from(b"e".to_vec())).expect("a request");
        let response = send_with_retries(request, async |request: Request<Body>| {
            assert_eq!((request.method().as_str(), request.uri().to_string()), ("POST", "/a?b".to_owned()));
            assert_eq!(
                (&request.headers()["c"], request.body().try_clone().is_some()),
                (&"d".parse().expect("a value"), true)
            );
            requested.set(requested.get() + 1);
            let code = if requested.get() <= busy { code } else { 201 };
            Response::builder().status(code).header(http::header::RETRY_AFTER, after).body(())
        });
        let code = response.await.expect("a response").status().as_u16();
        (code, requested.get(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_throttled_requests_are_retried() {
        assert_eq!(send_request(0, 429, "1").await, (201, 1, 0));
        assert_eq!(send_request(3, 429, "2").await, (201, 4, 6));
        assert_eq!(send_request(1, 429, "soon").await, (429, 1, 0));
        assert_eq!(send_request(1, 503, "1").await, (503, 1, 0));
        assert_eq!(send_request(100, 429, "99999999999").await, (429, MAX_ATTEMPTS, 270), "not for ever");
    }
}
