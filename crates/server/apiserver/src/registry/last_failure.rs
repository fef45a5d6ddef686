//! Remembers that the store has just failed a read, so that the next ones need not wait for it.

use std::time::Duration;

use api_machinery::last_known::HEADER;
use offload::Mutex;
use store::StoreError;
use tokio::time::Instant;

use crate::call::Call;

/// For this long after the store has failed a read, those that accept the last known state do not wait for it again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// When the store last failed a read for lack of a quorum, and how.
///
/// It takes seconds to do so, and an explanation or a page of the console needs dozens of reads.
#[derive(Debug, Default)]
pub struct LastFailure(Mutex<Option<(Instant, StoreError)>>);

impl LastFailure {
    /// Reads from the store, unless that has just failed and the request accepts the last known state.
    pub async fn read<T, F>(&self, call: &Call, read: impl FnOnce() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        if call.headers.contains_key(HEADER)
            && let Some(error) = self.recent()
        {
            return Err(error);
        }

        let outcome = read().await;
        if let Err(error @ StoreError::Unavailable(_)) = &outcome {
            *self.0.lock() = Some((Instant::now(), error.clone()));
        }
        outcome
    }

    fn recent(&self) -> Option<StoreError> {
        let (time, error) = self.0.lock().clone()?;
        (time.elapsed() < RETRY_INTERVAL).then_some(error)
    }
}
