//! Progress messages. They go to standard error, so that scripts read only results.

use std::time::Duration;

use api_machinery::terminal::escape;
use tokio::time::Instant;

const REMINDER_INTERVAL: Duration = Duration::from_secs(5);

pub fn note(message: &str) {
    eprintln!("{}", escape(message));
}

/// Announces a step, and repeats that for as long as it runs.
pub async fn step<T>(activity: &str, work: impl Future<Output = T>) -> T {
    note(&format!("{activity} ..."));
    let started = Instant::now();
    let mut work = Box::pin(work);
    loop {
        match tokio::time::timeout(REMINDER_INTERVAL, &mut work).await {
            Ok(outcome) => return outcome,
            Err(_) => note(&format!("still {activity} ({} s)", started.elapsed().as_secs())),
        }
    }
}
