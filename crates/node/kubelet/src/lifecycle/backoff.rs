//! CrashLoopBackOff: the restart delay doubles from ten seconds to five minutes, and resets after the container has run
//! for twice the longest delay.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

pub const CRASH_BACKOFF_INITIAL: Duration = Duration::from_secs(10);
pub const CRASH_BACKOFF_MAX: Duration = Duration::from_secs(300);

/// The default allows an immediate restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backoff {
    delay: Duration,
    /// `None` before the first restart.
    raised_at: Option<Timestamp>,
}

impl Backoff {
    /// The earliest restart of a container that exited at `finished`.
    pub fn until(&self, finished: Timestamp) -> Option<Timestamp> {
        if has_expired(finished, self.raised_at?) { None } else { Some(finished + self.delay) }
    }

    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// The backoff after a restart at `now` of a container that exited at `finished`.
    pub fn next(&self, finished: Timestamp, now: Timestamp) -> Self {
        let delay = match self.raised_at {
            Some(raised_at) if !has_expired(finished, raised_at) => (self.delay * 2).min(CRASH_BACKOFF_MAX),
            _ => CRASH_BACKOFF_INITIAL,
        };
        Self { delay, raised_at: Some(now) }
    }

    /// The same backoff with a delay of at most `max`.
    pub fn capped(self, max: Option<Duration>) -> Self {
        Self { delay: self.delay.min(max.unwrap_or(CRASH_BACKOFF_MAX)), ..self }
    }
}

fn has_expired(finished: Timestamp, raised: Timestamp) -> bool {
    let limit = SignedDuration::try_from(CRASH_BACKOFF_MAX * 2).expect("ten minutes fit");
    finished.duration_since(raised) > limit
}
