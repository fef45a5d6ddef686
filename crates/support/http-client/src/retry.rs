//! The retry policy: which requests are safe to repeat, after which failures, and when. Pure.
//!
//! The client itself repeats a request only if a reused connection turns out to be closed. For anything else the caller loops
//! with [`Retries`], because it may have to sign each attempt, or read a response's body to classify it.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{HeaderMap, Request, StatusCode};
use transport::retry::Backoff;

const MAX_RETRIES: u32 = 3;
const BACKOFF: Backoff = Backoff::from_millis(200, 2000);
/// The longest `Retry-After` that a request waits out. Longer ones are for the caller's own backoff, or for the next mirror.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);

/// A request extension that marks a POST as harmless to receive twice.
#[derive(Clone, Copy, Debug)]
pub struct Repeatable;

/// Whether a request may be sent again although the server may have acted on it.
pub fn is_repeatable<B>(request: &Request<B>) -> bool {
    request.method().is_idempotent() || request.extensions().get::<Repeatable>().is_some()
}

/// A failure that another attempt may not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request may have taken effect.
    Transient,
    /// The request had no effect. The server may have said how long to wait.
    Throttled(Option<Duration>),
}

impl Failure {
    /// `None` for a success, and for a refusal that would be repeated.
    pub fn of_response(status: StatusCode, headers: &HeaderMap) -> Option<Failure> {
        match status.as_u16() {
            429 => Some(Failure::Throttled(retry_after(headers))),
            500.. if headers.contains_key(RETRY_AFTER) => Some(Failure::Throttled(retry_after(headers))),
            408 | 500.. => Some(Failure::Transient),
            _ => None,
        }
    }
}

/// The `Retry-After` header, if it is in seconds.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

/// The retries of one request.
#[derive(Debug)]
pub struct Retries {
    is_repeatable: bool,
    count: u32,
}

impl Retries {
    /// A request that is not repeatable is retried only after throttling.
    pub fn new(is_repeatable: bool) -> Retries {
        Retries { is_repeatable, count: 0 }
    }

    /// The delay before the next attempt, or `None` to give up.
    pub fn next_delay(&mut self, failure: Failure) -> Option<Duration> {
        if self.count == MAX_RETRIES {
            return None;
        }
        let backoff = BACKOFF.delay(self.count);
        self.count += 1;

        match failure {
            Failure::Transient => self.is_repeatable.then_some(backoff),
            Failure::Throttled(None) => Some(backoff),
            Failure::Throttled(Some(delay)) => (delay <= MAX_RETRY_AFTER).then_some(delay),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_few_and_only_for_what_is_safe() {
        for (is_repeatable, failure, expected) in [
            (true, Failure::Transient, &[200, 400, 800][..]),
            (false, Failure::Transient, &[]),
            (false, Failure::Throttled(Some(Duration::from_secs(1))), &[1000; 3]),
            (true, Failure::Throttled(Some(Duration::from_secs(60))), &[]),
        ] {
            let mut retries = Retries::new(is_repeatable);
            let delays: Vec<_> =
                (0..10).map_while(|_| retries.next_delay(failure)).map(|delay| delay.as_millis()).collect();
            assert_eq!(delays, expected, "{failure:?}");
        }
    }
}
