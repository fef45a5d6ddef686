//! Reads request bodies within a budget. Bytes are charged as they arrive, so a stalled upload holds only what it sent.
//!
//! An upload does not queue for the budget: on HTTP/2, its unread data would block the uploads that it waits for.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::quota::{Claim, Quota};
use super::tenant::Tenant;
use crate::types::RequestBody;

/// Bodies up to this size are bounded by their number alone.
const MAX_UNCHARGED_BYTES: usize = 16 << 10;
/// An upload that has taken this long is aborted when another needs its memory.
const SLOW_UPLOAD: Duration = Duration::from_secs(2);
/// How often and how long an upload waits for slow ones to be aborted.
const ATTEMPTS: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The budget of request bodies.
pub struct Uploads {
    quota: Arc<Quota>,
    exhausted: Notify,
}

/// A body and the memory that is claimed for it.
#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    claim: Option<Claim>,
    claimed: usize,
    /// When it outgrew [`MAX_UNCHARGED_BYTES`].
    since: Option<Instant>,
}

impl Uploads {
    pub fn new(bytes: usize) -> Uploads {
        Uploads { quota: Quota::new(bytes, bytes / 4 * 3), exhausted: Notify::new() }
    }

    /// Reads a body of at most `limit` bytes. `announced` is its `Content-Length`, or 0.
    pub async fn read(
        &self,
        tenant: Tenant,
        mut body: RequestBody,
        announced: usize,
        limit: usize,
    ) -> Result<(Bytes, Option<Claim>), ApiError> {
        let mut buffer = Buffer::default();
        loop {
            let data = match buffer.since {
                None => next_data(&mut body).await?,
                Some(since) => Box::pin(self.next_unless_aborted(&mut body, since)).await?,
            };
            let Some(data) = data else { return Ok((buffer.bytes.into(), buffer.claim)) };

            let needed = buffer.bytes.len() + data.len();
            if needed > limit {
                return Err(ApiError::body_too_large(limit));
            }

            if needed > buffer.bytes.capacity() {
                let max_capacity = if announced >= needed { announced } else { limit };
                let capacity = needed.max(2 * buffer.bytes.len()).min(max_capacity);
                if capacity > MAX_UNCHARGED_BYTES
                    && !Box::pin(self.claim(tenant, &mut buffer, capacity)).await
                {
                    drop((buffer, data));
                    return Err(Box::pin(drain_and_reject(body, limit - needed)).await);
                }
                buffer.bytes.reserve_exact(capacity - buffer.bytes.len());
            }
            buffer.bytes.extend_from_slice(&data);
        }
    }

    async fn next_unless_aborted(
        &self,
        body: &mut RequestBody,
        since: Instant,
    ) -> Result<Option<Bytes>, ApiError> {
        loop {
            tokio::select! {
                biased;
                data = next_data(body) => return data,
                () = self.exhausted.notified() => {}
            }
            if since.elapsed() >= SLOW_UPLOAD {
                return Err(super::budget_exhausted("request bodies"));
            }
        }
    }

    async fn claim(&self, tenant: Tenant, buffer: &mut Buffer, capacity: usize) -> bool {
        buffer.since.get_or_insert_with(Instant::now);
        let claim = buffer.claim.get_or_insert_with(|| self.quota.account(tenant));

        for _ in 0..ATTEMPTS {
            if claim.grow(capacity - buffer.claimed) {
                buffer.claimed = capacity;
                return true;
            }
            self.exhausted.notify_waiters();
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }
}

async fn next_data(body: &mut RequestBody) -> Result<Option<Bytes>, ApiError> {
    let failed = |error| ApiError::bad_request(format!("failed to read the request body: {error}"));
    let frame = body.frame().await.transpose().map_err(failed)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Discards the rest of a body: an HTTP/1 client that is still sending would not see the 429.
async fn drain_and_reject(mut body: RequestBody, mut left: usize) -> ApiError {
    while let Ok(Some(data)) = next_data(&mut body).await
        && data.len() <= left
    {
        left -= data.len();
    }
    super::budget_exhausted("request bodies")
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::types::BoxError;
    use crate::types::body::full;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_upload_is_evicted() {
        let uploads = Uploads::new(4 * MIB);
        let read = async |body: RequestBody| {
            let read = uploads.read(Tenant::default(), body, 0, 3 * MIB).await;
            read.map(|(bytes, _)| bytes.len()).map_err(|error| error.code())
        };
        let sent =
            futures::stream::iter([Ok::<_, BoxError>(http_body::Frame::data(Bytes::from(vec![0; 3 * MIB])))]);
        let stalled = http_body_util::StreamBody::new(sent.chain(futures::stream::pending())).boxed_unsync();
        let others = async {
            assert_eq!(read(full(vec![0; 1000])).await, Ok(1000), "small bodies are not charged");
            assert_eq!(read(full(vec![0; MIB])).await, Err(429), "the first upload is not slow yet");
            tokio::time::sleep(SLOW_UPLOAD).await;
            assert_eq!(read(full(vec![0; MIB])).await, Ok(MIB));
        };
        assert_eq!(futures::future::join(read(stalled), others).await.0, Err(429));
    }
}
