//! Admission by bytes: the shares of the memory limit that requests and responses may hold.
//!
//! Flow control counts requests, but one request can take a thousand times the memory of another. A request waits for
//! the memory to decode in (`pool`), and is refused if its user or all users hold too much for uploads or open streams
//! (`quota`). Responses pause while too much is unsent (`outbox`). The watch cache bounds superseded objects itself.

pub mod estimate;
mod outbox;
mod pool;
mod quota;
mod resident;
mod tenant;
mod upload;

use std::sync::Arc;

use api_machinery::status::ApiError;
use offload::{Mutex, MutexGuard};
use tokio::sync::OwnedSemaphorePermit;

pub use self::outbox::{ConnectionAccount, Outbox};
use self::pool::FairPool;
pub use self::quota::{Claim, Quota};
use self::resident::ResidentGuard;
pub use self::tenant::Tenant;
pub use self::upload::Uploads;

/// Smaller limits get the budgets of this one, which still admit a request of the largest size.
const MIN_MEMORY_LIMIT: usize = 256 << 20;
/// Requests up to this estimate have a pool of their own, so they never wait behind large ones.
const MAX_SMALL_REQUEST_BYTES: usize = 4 << 20;

/// An update may add this much whatever the memory, so that a Lease can change hands and a finalizer can be replaced.
const MAX_UNGUARDED_GROWTH: usize = 512;

/// Working memory of one request, released on drop.
#[derive(Debug, Default)]
pub struct Reservation(#[expect(dead_code, reason = "held for its Drop")] Option<OwnedSemaphorePermit>);

/// The budgets of one server.
pub struct MemoryBudgets {
    limit: usize,
    small: FairPool,
    large: FairPool,
    resident: ResidentGuard,
    /// Held while an object that is very large as a value is decoded for a response.
    decoding: Mutex<()>,
    /// Request bodies as they were sent.
    pub uploads: Uploads,
    /// The state of watches and of lists that are being sent.
    pub streams: Arc<Quota>,
    /// Encoded responses that connections have not sent yet.
    pub outbox: Arc<Outbox>,
}

impl MemoryBudgets {
    /// Divides the memory limit of the process.
    pub fn new(limit: u64) -> MemoryBudgets {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(MIN_MEMORY_LIMIT);
        MemoryBudgets {
            limit,
            small: FairPool::new(limit / 16),
            large: FairPool::new(limit / 5),
            resident: ResidentGuard::new(limit / 4 * 3),
            decoding: Mutex::default(),
            uploads: Uploads::new(limit / 16),
            streams: Quota::new(limit / 8, limit / 16),
            outbox: Outbox::new(limit / 32),
        }
    }

    /// The memory limit divided by `parts`.
    pub fn share(&self, parts: usize) -> usize {
        self.limit / parts
    }

    /// The most memory that one object may take as a value. A write holds several copies.
    pub fn max_decoded_bytes(&self) -> usize {
        self.share(24)
    }

    /// Waits for working memory, or fails with 429. A request for more than there is runs alone.
    pub async fn reserve(&self, tenant: Tenant, bytes: usize) -> Result<Reservation, ApiError> {
        let is_small = bytes <= MAX_SMALL_REQUEST_BYTES;
        // Flow control bounds their number, and a Lease must not wait for users.
        if is_small && tenant.is_system {
            return Ok(Reservation::default());
        }

        let pool = if is_small { &self.small } else { &self.large };
        let permit =
            pool.acquire(tenant, bytes).await.ok_or_else(|| budget_exhausted("decoding requests"))?;
        Ok(Reservation(Some(permit)))
    }

    /// Like [`MemoryBudgets::reserve`], for a request that already holds a small reservation.
    pub async fn reserve_more(&self, tenant: Tenant, bytes: usize) -> Result<Reservation, ApiError> {
        self.reserve(tenant, bytes.max(MAX_SMALL_REQUEST_BYTES + 1)).await
    }

    /// Claims memory for the state of a watch or a list, or fails with 429. A user can always have two.
    pub fn open_stream(&self, tenant: Tenant, bytes: usize) -> Result<Claim, ApiError> {
        self.streams
            .claim(tenant, bytes.min(self.share(40)))
            .ok_or_else(|| budget_exhausted("open watches and lists"))
    }

    /// Lets one thread at a time decode a stored object that is very large as a value.
    pub fn lock_large_decode(&self, json: &store::Packed) -> Option<MutexGuard<'_, ()>> {
        let limit = self.share(64);
        let is_large = estimate::may_exceed(json.size(), limit) && estimate::exceeds(&json.bytes(), limit);
        if is_large { Some(self.decoding.lock()) } else { None }
    }

    /// Refuses to store an object that later requests could not decode, or that the process has no memory to keep. `old`
    /// is empty for a new object. The status of an existing one can always be written.
    pub fn check_stored(&self, new: &[u8], old: &[u8], is_status: bool) -> Result<(), ApiError> {
        let limit = self.max_decoded_bytes();
        if estimate::exceeds(new, limit) && estimate::json(new) > estimate::json(old) {
            return Err(too_many_values(limit));
        }

        let growth = new.len().saturating_sub(old.len());
        let is_guarded = old.is_empty() || (growth > MAX_UNGUARDED_GROWTH && !is_status);
        if is_guarded && !self.resident.admits(growth) {
            let message = "the server is close to its memory limit: try again later, delete objects, or raise the limit";
            return Err(ApiError::too_many_requests(message, 1));
        }
        Ok(())
    }
}

/// The 429 of a budget that is used up.
fn budget_exhausted(purpose: &str) -> ApiError {
    let message =
        format!("Too many requests, please try again later: the server's memory for {purpose} is in use.");
    ApiError::too_many_requests(message, 1)
}

/// The 413 for an object that takes more than `limit` bytes as a value.
pub fn too_many_values(limit: usize) -> ApiError {
    ApiError::too_large(format_args!(
        "the object holds too many values: the server's memory limit allows {} MiB for a decoded object",
        limit >> 20
    ))
}
