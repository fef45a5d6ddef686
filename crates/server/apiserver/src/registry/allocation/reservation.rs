//! The allocations that cannot be part of a Service's own transaction: the bits in an upstream API server's bitmaps, and the
//! node ports of a Service with more than etcd's limit on operations allows.
//!
//! They are reserved before the Service is stored, and released after it. A crash in between leaks them until the next
//! repair, and never allocates them twice.

use api_machinery::status::ApiError;
use store::{Compare, Outcome, Txn};

use super::allocator::ServiceAllocator;
use super::bitmaps::{self, Slot};
use super::ports;
use crate::storage::{Committed, store_error};

/// The most node ports that a Service's transaction allocates, and the most that it releases. etcd allows 128 operations.
pub(super) const MAX_INLINE_PORTS: usize = 48;
/// The node ports of one further transaction.
const BATCH_PORTS: usize = 100;

/// The steps before and after one write of a Service.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    /// The key of the Service.
    pub owner: String,
    pub new_bits: Vec<Slot>,
    pub old_bits: Vec<Slot>,
    pub new_ports: Vec<u16>,
    pub old_ports: Vec<u16>,
    /// Whether `new_bits` have been set.
    pub has_bits: bool,
    /// The keys of the `new_ports` that have been written, with their revisions.
    pub written: Vec<(String, u64)>,
}

impl Reservation {
    pub fn is_empty(&self) -> bool {
        self.new_bits.len() + self.old_bits.len() + self.new_ports.len() + self.old_ports.len() == 0
    }

    /// Reserves everything, and returns the Service's transaction; `None` if something has been allocated meanwhile.
    pub async fn reserve(
        &mut self,
        allocator: &ServiceAllocator,
        mut txn: Txn,
    ) -> Result<Option<Txn>, ApiError> {
        let backend = &*allocator.backend;
        let _turn = allocator.reserving.lock().await;

        if !self.new_bits.is_empty() {
            self.has_bits = bitmaps::allocate(backend, &self.new_bits).await?;
            if !self.has_bits {
                return Ok(None);
            }
        }

        if !self.new_ports.is_empty() {
            // To a repair, reserved ports look leaked. The Service is stored only if no repair has removed any.
            let repaired = backend.store.get(ports::REPAIR_KEY).await.map_err(store_error)?;
            let unchanged = repaired.map_or(Compare::Absent, |item| Compare::ModRevision(item.mod_revision));
            txn = txn.when(ports::REPAIR_KEY, unchanged);
        }

        for batch in self.new_ports.chunks(BATCH_PORTS) {
            let keys = batch.iter().map(|port| ports::key(*port));
            let mut batch_txn = Txn::new();
            for key in keys.clone() {
                batch_txn = batch_txn.when(&*key, Compare::Absent).put(key, self.owner.clone());
            }
            let Committed::Done(revision) = backend.commit(batch_txn).await? else {
                return Ok(None);
            };
            self.written.extend(keys.map(|key| (key, revision)));
        }
        Ok(Some(txn))
    }

    /// Releases what the Service no longer uses or, if it was not stored, what was reserved for it.
    pub async fn finish(self, allocator: &ServiceAllocator, committed: Committed) {
        if let Err(error) = self.release(allocator, committed).await {
            tracing::warn!(%error, service = self.owner, "failed to release cluster IPs or node ports; a later repair will");
        }
    }

    async fn release(&self, allocator: &ServiceAllocator, committed: Committed) -> Result<(), ApiError> {
        let (mut keys, bits) = match committed {
            Committed::Conflict => {
                (self.written.clone(), if self.has_bits { &self.new_bits[..] } else { &[] })
            }
            Committed::Done(revision) => (self.old_keys(allocator, revision).await?, &self.old_bits[..]),
        };

        while !keys.is_empty() {
            let count = keys.len().min(BATCH_PORTS);
            let mut txn = Txn::new();
            for (key, revision) in &keys[..count] {
                txn = txn.when(&**key, Compare::ModRevision(*revision)).delete(&**key);
            }
            match allocator.backend.commit_with_outcome(txn).await? {
                Outcome::Committed { .. } => {
                    keys.drain(..count);
                }
                // A repair was faster.
                Outcome::Conflict { key: changed, .. } => keys.retain(|(key, _)| **key != *changed),
            }
        }

        if !bits.is_empty() {
            let _turn = allocator.reserving.lock().await;
            bitmaps::release(&allocator.backend, bits).await?;
        }
        Ok(())
    }

    /// The keys of the `old_ports` that the Service had before `revision`.
    async fn old_keys(
        &self,
        allocator: &ServiceAllocator,
        revision: u64,
    ) -> Result<Vec<(String, u64)>, ApiError> {
        if self.old_ports.is_empty() {
            return Ok(Vec::new());
        }

        let allocations = ports::list_allocations(allocator).await?.into_iter().filter(|allocation| {
            let is_old =
                ports::port_of(allocation).is_some_and(|port| self.old_ports.binary_search(&port).is_ok());
            is_old && allocation.mod_revision < revision && allocation.value == self.owner
        });
        Ok(allocations.map(|allocation| (allocation.key.to_string(), allocation.mod_revision)).collect())
    }
}
