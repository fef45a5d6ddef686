//! Limits wrong guesses of the tokens with which machines join.
//!
//! Only failures count, and only against their source address and the token that they were aimed at. No other credential
//! passes through here, so a guesser delays nothing but joins from its own address with that token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_machinery::status::ApiError;
use http::request::Parts;
use offload::Mutex;
use tokio::time::Instant;

use crate::types::PeerAddress;

/// The failures that a guesser may have at once.
const BURST: u32 = 10;
/// One failure is forgiven in this time.
const INTERVAL_SECONDS: u32 = 6;
const INTERVAL: Duration = Duration::from_secs(INTERVAL_SECONDS as u64);
const MAX_GUESSERS: usize = 4096;

/// Where an attempt comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// An IPv4 address, or an IPv6 /64.
    Network(IpAddr),
    /// TokenReviews, which do not tell who presented the token, and clients in this process.
    Unknown,
}

impl Source {
    /// The peer of a request's connection. Forwarding headers are not trusted, since a guesser chooses them.
    pub(crate) fn of(request: &Parts) -> Source {
        match request.extensions.get::<PeerAddress>() {
            Some(peer) => Source::Network(transport::fair::source_network(peer.0.ip())),
            None => Source::Unknown,
        }
    }
}

/// The recent failures of each source with each token.
#[derive(Debug, Default)]
pub struct GuessLimit {
    /// When all of them will be forgiven.
    forgiven_at: Mutex<BTreeMap<(Source, String), Instant>>,
}

impl GuessLimit {
    /// Calls `verify`, which returns `None` for a wrong guess. `target` names the token, and must be short.
    ///
    /// # Errors
    /// 429 if the source has failed too often. The guess is then not verified, or the response would tell that it is right.
    pub fn attempt<T>(
        &self,
        source: Source,
        target: &str,
        verify: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let now = Instant::now();
        let guesser = (source, target.to_owned());
        // Held throughout, so that concurrent guesses cannot all pass before the first one counts.
        let mut guessers = self.forgiven_at.lock();

        let forgiven_at = guessers.get(&guesser).map_or(now, |time| now.max(*time)) + INTERVAL;
        if forgiven_at > now + INTERVAL * BURST {
            let message = "too many wrong tokens have come from this address; try again later";
            return Err(ApiError::too_many_requests(message, INTERVAL_SECONDS));
        }

        let verified = verify();
        if verified.is_none() {
            guessers.insert(guesser, forgiven_at);
        }

        // To refuse new sources would let a guesser with many addresses lock out everyone.
        if guessers.len() > MAX_GUESSERS
            && let Some((mildest, _)) = guessers.iter().min_by_key(|(_, time)| **time)
        {
            let mildest = mildest.clone();
            guessers.remove(&mildest);
        }
        Ok(verified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(number: u32) -> Source {
        Source::Network(std::net::Ipv4Addr::from(number).into())
    }

    fn status(limit: &GuessLimit, source: Source, target: &str, is_right: bool) -> u16 {
        match limit.attempt(source, target, || is_right.then_some(())) {
            Ok(Some(())) => 200,
            Ok(None) => 401,
            Err(error) => error.code(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_guesser_delays_only_its_own_address_with_that_token() {
        let limit = GuessLimit::default();
        for _ in 0..BURST {
            assert_eq!(status(&limit, source(1), "a", true), 200, "a success does not count");
            assert_eq!(status(&limit, source(1), "a", false), 401);
        }

        assert_eq!(status(&limit, source(1), "a", true), 429);
        assert_eq!(status(&limit, source(1), "b", true), 200);
        assert_eq!(status(&limit, source(2), "a", true), 200);

        tokio::time::advance(INTERVAL).await;
        assert_eq!(status(&limit, source(1), "a", false), 401);
        assert_eq!(status(&limit, source(1), "a", false), 429);
    }

    #[tokio::test(start_paused = true)]
    async fn many_addresses_neither_fill_the_memory_nor_free_a_guesser() {
        let limit = GuessLimit::default();
        for _ in 0..BURST {
            status(&limit, source(0), "a", false);
        }

        for number in 1..5000 {
            assert_eq!(status(&limit, source(number), "a", false), 401);
        }

        assert_eq!(limit.forgiven_at.lock().len(), MAX_GUESSERS);
        assert_eq!(status(&limit, source(0), "a", false), 429);
        assert_eq!(status(&limit, source(5000), "a", true), 200);
    }
}
