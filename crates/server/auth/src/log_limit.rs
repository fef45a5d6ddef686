//! Limits log records that clients can cause.

use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_secs(60);
const RECORDS_PER_WINDOW: u32 = 30;

/// The start of the current window, and the records in it.
#[derive(Default)]
pub struct LogLimit(Mutex<Option<(Instant, u32)>>);

impl LogLimit {
    /// Whether another record may be written.
    pub fn allows(&self) -> bool {
        let mut window = self.0.lock();
        let (start, count) =
            window.filter(|(start, _)| start.elapsed() < WINDOW).unwrap_or((Instant::now(), 0));
        *window = Some((start, count.saturating_add(1)));
        count < RECORDS_PER_WINDOW
    }
}
