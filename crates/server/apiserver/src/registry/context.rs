//! The dependencies of the verbs, and the reads that all of them share.

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::last_failure::LastFailure;
use super::sections::KnownSections;
use crate::admission::chain::AdmissionChain;
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::limits::memory::MemoryBudgets;
use crate::limits::turns::FairTurns;
use crate::registry::access::Access;
use crate::registry::allocation::ServiceAllocator;
use crate::storage::watch::{Cache, CachedObject};
use crate::storage::{StorageBackend, store_error};
use crate::types::Gate;
use crate::types::history::{History, HistoryPeers};

/// Attempts for a write that keeps conflicting with others.
pub const MAX_ATTEMPTS: usize = 16;

/// Serves the verbs of all stored resources.
pub struct Registry {
    pub backend: Arc<StorageBackend>,
    pub cache: Arc<Cache>,
    pub converter: Arc<Converter>,
    pub admission: Arc<AdmissionChain>,
    pub access: Arc<Access>,
    pub allocator: Arc<ServiceAllocator>,
    /// For reviews, tokens, and the second authorization that some writes need.
    pub gate: Arc<dyn Gate>,
    pub quota_locks: QuotaLocks,
    pub sections: KnownSections,
    pub memory: Arc<MemoryBudgets>,
    pub history: Option<Arc<dyn History>>,
    pub history_turns: FairTurns,
    pub history_peers: Option<Arc<dyn HistoryPeers>>,
    /// Apart from `history_turns`, or two servers that ask each other would wait for each other.
    pub peer_history_turns: FairTurns,
    /// A watch without `timeoutSeconds` lasts between this and twice as long.
    pub min_watch_seconds: u64,
    /// Whether administrators can ask for the last known state while the store has no quorum.
    pub allows_stale_reads: bool,
    pub last_failure: LastFailure,
    pub clock: Clock,
    pub entropy: Entropy,
}

const QUOTA_LOCK_STRIPES: usize = 64;

/// Serializes the quota-charged writes of a namespace, so that they do not conflict within one server.
#[derive(Debug)]
pub struct QuotaLocks([Mutex<()>; QUOTA_LOCK_STRIPES]);

impl Default for QuotaLocks {
    fn default() -> QuotaLocks {
        QuotaLocks(std::array::from_fn(|_| Mutex::default()))
    }
}

impl QuotaLocks {
    pub(super) async fn lock(&self, namespace: &str) -> MutexGuard<'_, ()> {
        let hash =
            namespace.bytes().fold(0, |sum: usize, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        self.0[hash % QUOTA_LOCK_STRIPES].lock().await
    }
}

/// The newest state in the store. Fails if it is unreadable.
pub async fn read_from_store(
    backend: &StorageBackend,
    call: &ResourceCall,
) -> Result<Option<CachedObject>, ApiError> {
    let key = call.key();
    let _span = crate::types::telemetry::span("Store get");
    let found = backend.store.get(&call.store_key()).await.map_err(store_error)?;
    let Some(item) = found else { return Ok(None) };
    let object = CachedObject::new(&key, item.value, item.mod_revision);
    object.require_readable(&call.stored)?;
    Ok(Some(object))
}

/// Upstream's field manager for the server's own writes.
pub const SERVER_FIELD_MANAGER: &str = "kube-apiserver";

/// A request for the server's own status update of another object in the same namespace. Like a patch, it has no
/// precondition.
pub fn status_call(
    cache: &Cache,
    call: &ResourceCall,
    group: &str,
    version: &str,
    plural: &str,
    name: &str,
) -> Result<ResourceCall, ApiError> {
    let mut target = call.for_object(&call.namespace, name);
    target.stored = cache.catalog().find(group, version, plural).ok_or_else(ApiError::no_such_path)?.clone();
    target.resource = target.stored.clone();
    target.info_mut().verb = "patch".to_owned();
    target.info_mut().subresource = "status".to_owned();
    Ok(target)
}

/// Whether an object specifies a `resourceVersion`; 0 counts as none.
pub fn has_resource_version(object: &Value) -> bool {
    !matches!(meta::resource_version(object), "" | "0")
}
