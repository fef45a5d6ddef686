//! CrashLoopBackOff: the restart delay doubles from ten seconds to five minutes, and resets after the container has run
//! for twice the longest delay.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Container as ContainerSpec;

use super::resize::required_resize;
use super::restart::is_outdated;
use super::restart_all::awaits_restart;
use super::{Inputs, RuntimeContainer};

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

/// The exit from which the backoff before the successor of `ended` counts; `None` if this restart neither waits nor raises it.
pub(super) fn backoff_start(
    inputs: &Inputs<'_>,
    backoff: Backoff,
    ended: &RuntimeContainer,
) -> Option<Timestamp> {
    if awaits_restart(inputs, &ended.name) {
        return None;
    }

    let finished = ended.finished_at?;
    // The clock was set back since, and the container must not stay down until it has caught up.
    if finished > inputs.now + CRASH_BACKOFF_MAX {
        return None;
    }
    if !inputs.worker_state.is_replaced(ended) {
        return Some(finished);
    }

    // Upstream kills and restarts in one sync, so its `doBackOff` still sees the exit before this one. If that holds the
    // restart back, the next sync sees the new exit.
    let mut earlier_instances = inputs.runtime.instances_of(&ended.name).filter(|other| other.id != ended.id);
    let earlier_exit = earlier_instances.find_map(|instance| instance.finished_at)?;
    let was_held_back = backoff.until(earlier_exit).is_some_and(|until| until > finished);
    Some(if was_held_back { finished } else { earlier_exit })
}

/// A container's restart backoff, which starts over when its image or resources change.
pub(super) fn crash_backoff(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    ended: Option<&RuntimeContainer>,
) -> Backoff {
    let has_changed = ended.is_some_and(|ended| {
        is_outdated(container, ended) || required_resize(inputs, container, ended).is_some()
    });
    if has_changed {
        Backoff::default()
    } else {
        inputs.worker_state.container_record(&container.name).restart_backoff
    }
}
