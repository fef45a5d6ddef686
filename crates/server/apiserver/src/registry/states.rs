//! The stored states on which the attempts of an update, binding or deletion are based.

use api_machinery::status::ApiError;

use super::context::{Registry, read_from_store};
use crate::call::ResourceCall;
use crate::storage::watch::CachedObject;

/// Reads the state of one object for each attempt to change it.
///
/// Where a read of the store is a round trip, the first attempt uses the watch cache, as upstream does. The commit fails
/// if that state was outdated, and any other outcome is checked by [`StateReader::is_final`].
pub struct StateReader<'a> {
    registry: &'a Registry,
    call: &'a ResourceCall,
    may_use_cache: bool,
    is_from_cache: bool,
    /// Read by `is_final`, for the next attempt.
    newer: Option<CachedObject>,
}

impl<'a> StateReader<'a> {
    /// `is_repeatable` says that an attempt which does not commit has no effect, and that one which succeeds commits.
    pub fn new(registry: &'a Registry, call: &'a ResourceCall, is_repeatable: bool) -> StateReader<'a> {
        let store = &registry.backend.store;
        // An encrypted object is read with the current keys.
        let may_use_cache =
            is_repeatable && store.has_shared_barrier() && !store.is_encrypted(&call.store_key());
        StateReader { registry, call, may_use_cache, is_from_cache: false, newer: None }
    }

    /// The state for the next attempt, or a 404.
    pub async fn read(&mut self) -> Result<CachedObject, ApiError> {
        let cached = if self.may_use_cache { self.cached() } else { None };
        self.may_use_cache = false;
        self.is_from_cache = cached.is_some();

        match cached.or_else(|| self.newer.take()) {
            Some(stored) => Ok(stored),
            None => {
                read_from_store(&self.registry.backend, self.call).await?.ok_or_else(|| self.call.not_found())
            }
        }
    }

    fn cached(&self) -> Option<CachedObject> {
        let object = self.registry.cache.resource(&self.call.stored)?.get(&self.call.key())?;
        (!object.is_unreadable()).then(|| CachedObject::new(&object.key, object.bytes(), object.revision))
    }

    /// Whether the outcome of an attempt on `stored` can be reported, because `stored` was current. `outcome` is the object's
    /// revision after the attempt, or the error.
    pub async fn is_final(
        &mut self,
        stored: &CachedObject,
        outcome: Result<u64, &ApiError>,
    ) -> Result<bool, ApiError> {
        let may_have_committed = match outcome {
            Ok(revision) => revision != stored.revision,
            Err(error) => error.code() >= 500,
        };
        if may_have_committed || !self.is_from_cache {
            return Ok(true);
        }

        let newest = self.read().await?;
        let is_same = newest.revision == stored.revision;
        self.newer = Some(newest);
        Ok(is_same)
    }
}
