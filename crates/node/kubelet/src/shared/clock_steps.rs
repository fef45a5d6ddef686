//! Tells pod workers when the wall clock has been set or the machine has resumed. They compute deadlines by the wall clock and
//! sleep by the monotonic one, so after a step a token would be renewed too late.

use std::time::Duration;

use api_machinery::clock::Clock;
use tokio::time::Instant;

use crate::shared::worker_registry::{Signal, WorkerRegistry};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Smaller steps are within the leeway with which API servers validate tokens.
pub(crate) const MIN_STEP: Duration = Duration::from_secs(30);

pub(crate) async fn run(clock: Clock, workers: WorkerRegistry) {
    let mut wall_start = clock.now();
    let mut start = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let step = clock.now().duration_since(wall_start + start.elapsed());
        if step.unsigned_abs() < MIN_STEP {
            continue;
        }

        tracing::warn!(
            seconds = step.as_secs(),
            "the system clock has jumped; checking the pods' tokens and deadlines"
        );
        wall_start = clock.now();
        start = Instant::now();
        workers.raise_all(Signal::ClockStepped);
    }
}
