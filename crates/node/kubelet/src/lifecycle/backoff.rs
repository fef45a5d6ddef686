//! CrashLoopBackOff: the restart delay doubles from ten seconds to five minutes, and resets after the container has run
//! for twice the longest delay.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

pub const CRASH_BACKOFF_INITIAL: Duration = Duration::from_secs(10);
pub const CRASH_BACKOFF_MAX: Duration = Duration::from_secs(300);

/// A delay and when it was last raised.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backoff(Option<(Duration, Timestamp)>);

impl Backoff {
    /// The earliest restart of a container that exited at `finished`.
    pub fn until(&self, finished: Timestamp) -> Option<Timestamp> {
        let (delay, raised) = self.0?;
        (!expired(finished, raised)).then(|| finished + delay)
    }

    pub fn delay(&self) -> Duration {
        self.0.map_or(Duration::ZERO, |(delay, _)| delay)
    }

    /// The backoff after a restart at `now` of a container that exited at `finished`.
    pub fn next(&self, finished: Timestamp, now: Timestamp) -> Self {
        let delay = match self.0 {
            Some((delay, raised)) if !expired(finished, raised) => (delay * 2).min(CRASH_BACKOFF_MAX),
            _ => CRASH_BACKOFF_INITIAL,
        };
        Self(Some((delay, now)))
    }

    /// The same backoff with a delay of at most `max`.
    pub fn capped(self, max: Option<Duration>) -> Self {
        Self(self.0.map(|(delay, raised)| (delay.min(max.unwrap_or(CRASH_BACKOFF_MAX)), raised)))
    }
}

fn expired(finished: Timestamp, raised: Timestamp) -> bool {
    let limit = SignedDuration::try_from(CRASH_BACKOFF_MAX * 2).expect("ten minutes fit");
    finished.duration_since(raised) > limit
}
