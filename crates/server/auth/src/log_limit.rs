//! Limits log records that clients can cause.

use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_secs(60);
const RECORDS_PER_WINDOW: u32 = 30;

#[derive(Default)]
pub struct LogLimit(Mutex<Option<Window>>);

struct Window {
    start: Instant,
    records: u32,
}

impl LogLimit {
    /// Whether another record may be written.
    pub fn allows(&self) -> bool {
        let mut current = self.0.lock();
        current.take_if(|window| window.start.elapsed() >= WINDOW);
        let window = current.get_or_insert_with(|| Window { start: Instant::now(), records: 0 });

        window.records = window.records.saturating_add(1);
        window.records <= RECORDS_PER_WINDOW
    }
}
