//! The quota and the disk budget of a store, and which transactions they refuse.
//!
//! A store that is at a limit must be able to shrink, so deletions and updates that take no more memory always pass the quota.

use std::sync::Arc;

use bytesize::ByteSize;
use instrumentation::{API_SERVER, Gauge};

use crate::api::{Item, Op, Space};
use crate::error::StoreError;
use crate::index::Usage;
use crate::packed;

/// What a key costs in memory besides its name and value, in the store and in its readers' caches.
const KEY_OVERHEAD: u64 = 1024;
/// A key whose value is a delta takes about this fraction of the memory.
const SHARED_DIVISOR: u64 = 6;
/// The most that an update may add and still count as small, such as a status or a deletion timestamp.
const SMALL_GROWTH: u64 = 4096;
/// Nodes and leaders must be able to renew these in a store that is full.
const LEASES: &str = "/registry/leases/";

static USED_BYTES: Gauge<0> = Gauge::new(
    &API_SERVER,
    "skiff_store_used_bytes",
    "[ALPHA] Bytes that count against the store's quota.",
    &[],
);
static QUOTA_BYTES: Gauge<0> =
    Gauge::new(&API_SERVER, "skiff_store_quota_bytes", "[ALPHA] The store's quota in bytes.", &[]);

/// What a quota counts for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counting {
    /// Its name and its value, and 1 KiB.
    Stored,
    /// The same, but only a sixth of it if the value is kept as a delta against a similar one. Each base of such deltas
    /// counts the other five sixths once.
    Resident,
}

/// Limits on the size of the embedded store. See [`EmbeddedStore::set_limits`](crate::EmbeddedStore::set_limits).
#[derive(Clone)]
pub struct Limits {
    /// The most bytes of keys and current values.
    pub quota_bytes: u64,
    /// How they are counted.
    pub counting: Counting,
    /// The most bytes of history, if that is less than [`Retention`](crate::Retention) allows.
    pub history_bytes: u64,
    /// The disk space that is set aside for deletions and compaction.
    pub reserve_bytes: u64,
    /// The free bytes of the disk, if they are known.
    pub available: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
    /// Whether a value is marked for deletion. Writing it is part of deleting its key. Only called near a limit.
    pub is_terminating: fn(&[u8]) -> bool,
}

/// The most that keys with this many bytes of names and values count against the quota.
pub(crate) fn charge(keys: u64, bytes: u64) -> u64 {
    bytes + keys * KEY_OVERHEAD
}

fn charge_of(key: &str, value: &[u8]) -> u64 {
    charge(1, (key.len() + value.len()) as u64)
}

/// The part of a charge that is not counted for a delta.
fn saved_by_sharing(charge: u64) -> u64 {
    charge - charge / SHARED_DIVISOR
}

/// Whether a transaction deletes a key or only writes values that are marked for deletion.
pub(crate) fn is_deletion(ops: &[Op], is_terminating: fn(&[u8]) -> bool) -> bool {
    ops.iter().any(|op| matches!(op, Op::Delete(_)))
        || ops.iter().all(|op| matches!(op, Op::Put(_, value) if is_terminating(value)))
}

/// The reason of a refusal at the quota.
fn quota_message(used: u64, quota: u64) -> String {
    format!(
        "objects use {} of the store's quota of {}; delete some, or raise --store-quota",
        ByteSize(used),
        ByteSize(quota)
    )
}

/// A quota and its state.
#[derive(Debug)]
pub(crate) struct Quota {
    bytes: u64,
    counting: Counting,
    /// Set from the size when the quota first matters, which may exceed the quota.
    ceiling: Option<u64>,
    /// The store counts as full until this much fits again.
    refused_bytes: u64,
    is_near: bool,
}

impl Quota {
    pub(crate) fn new(bytes: u64, counting: Counting) -> Quota {
        QUOTA_BYTES.with([]).set(bytes as f64);
        Quota { bytes, counting, ceiling: None, refused_bytes: 0, is_near: false }
    }

    /// The bytes that count against the quota.
    pub(crate) fn used(&self, usage: Usage) -> u64 {
        let all = charge(usage.keys, usage.bytes);
        let shared = charge(usage.shared_keys, usage.shared_bytes);
        match self.counting {
            Counting::Stored => all,
            Counting::Resident => {
                (all - saved_by_sharing(shared) + saved_by_sharing(usage.base_bytes)).min(all)
            }
        }
    }

    pub(crate) fn fits(&self, used: u64) -> bool {
        used <= self.bytes
    }

    /// An admission without limits on the disk.
    pub(crate) fn admission(&mut self, used: u64, is_terminating: fn(&[u8]) -> bool) -> Admission {
        Admission {
            used,
            counting: self.counting,
            quota: self.bytes,
            ceiling: *self.ceiling.get_or_insert(self.bytes.max(used).saturating_add(self.bytes / 16)),
            disk_budget: u64::MAX,
            deletions_only: false,
            disk_message: String::new(),
            is_terminating,
            refused_by_quota: None,
            refused_by_disk: None,
        }
    }

    /// Records what an admission refused.
    pub(crate) fn record_refusal(&mut self, admission: &Admission) {
        if let Some(growth) = admission.refused_by_quota {
            self.refused_bytes = growth;
        }
    }

    /// The space at this size. The warning starts at 80 % and ends at 75 %, so that it does not flap.
    pub(crate) fn assess(&mut self, used: u64) -> Space {
        USED_BYTES.with([]).set(used as f64);

        let warning_percent = if self.is_near { 75 } else { 80 };
        self.is_near = used >= self.bytes / 100 * warning_percent;
        if self.is_near && !self.fits(used + self.refused_bytes) {
            return Space::Exhausted(quota_message(used, self.bytes));
        }

        self.refused_bytes = 0;
        if self.is_near { Space::Low(quota_message(used, self.bytes)) } else { Space::Ample }
    }
}

/// Admits the transactions of one group.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    pub(crate) used: u64,
    pub(crate) counting: Counting,
    pub(crate) quota: u64,
    /// Small updates may exceed the quota up to here, so that the cluster keeps running.
    pub(crate) ceiling: u64,
    /// How much the data may grow and still leave the disk space to compact it.
    pub(crate) disk_budget: u64,
    /// The disk has no space except the reserve.
    pub(crate) deletions_only: bool,
    /// The reason of a refusal for disk space.
    pub(crate) disk_message: String,
    pub(crate) is_terminating: fn(&[u8]) -> bool,
    /// The growth that the quota last refused.
    pub(crate) refused_by_quota: Option<u64>,
    /// The growth that the disk last refused.
    pub(crate) refused_by_disk: Option<u64>,
}

/// What a transaction does to the size of the store.
#[derive(Default)]
struct TxnCharge {
    added: u64,
    removed: u64,
    /// The part of `removed` that was never counted. Whether a new value shares memory too is known only after the commit.
    uncounted: u64,
    creates_key: bool,
    /// It marks a value for deletion.
    starts_deletion: bool,
    /// It replaces a delta by a large value that is not similar.
    stops_sharing: bool,
}

impl Admission {
    fn measure(
        &self,
        ops: &[Op],
        current: &dyn Fn(&str) -> Option<Item>,
        shares_base: &dyn Fn(&str) -> bool,
    ) -> TxnCharge {
        let mut total = TxnCharge::default();
        for op in ops {
            let old = current(op.key());
            let old_charge = old.as_ref().map_or(0, |old| charge_of(&old.key, &old.value));
            total.removed += old_charge;
            let is_shared = self.counting == Counting::Resident && shares_base(op.key());
            if is_shared && !op.key().starts_with(LEASES) {
                total.uncounted += saved_by_sharing(old_charge);
            }

            let Op::Put(key, value) = op else { continue };
            total.added += charge_of(key, value);
            let Some(old) = old else {
                total.creates_key = true;
                continue;
            };

            let is_large = value.len() as u64 > SMALL_GROWTH;
            total.stops_sharing |= is_shared && is_large && !packed::is_similar(&old.value, value);
            total.starts_deletion |= (self.is_terminating)(value) && !(self.is_terminating)(&old.value);
        }
        total
    }

    /// Admits a transaction and charges it. `current` returns a key's value before it, and `shares_base` whether
    /// that shares its memory with other keys.
    pub(crate) fn admit(
        &mut self,
        ops: &[Op],
        current: &dyn Fn(&str) -> Option<Item>,
        shares_base: &dyn Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let TxnCharge { added, removed, uncounted, creates_key, starts_deletion, stops_sharing } =
            self.measure(ops, current, shares_base);
        let growth = added.saturating_sub(removed);
        let is_small = growth == 0 || (!creates_key && growth <= SMALL_GROWTH);

        let fits_disk = if self.deletions_only {
            is_small && is_deletion(ops, self.is_terminating)
        } else {
            is_small || growth <= self.disk_budget
        };
        if !fits_disk {
            self.refused_by_disk = Some(growth);
            return Err(StoreError::DiskFull(self.disk_message.clone()));
        }

        let resident_growth = added.saturating_sub(removed - uncounted);
        let limit = if is_small && !stops_sharing { self.ceiling } else { self.quota };
        let continues_deletion =
            || (is_small && starts_deletion) || (growth == 0 && is_deletion(ops, self.is_terminating));
        if resident_growth > 0 && self.used + resident_growth > limit && !continues_deletion() {
            self.refused_by_quota = Some(resident_growth);
            return Err(StoreError::QuotaExceeded(quota_message(self.used, self.quota)));
        }

        self.used = (self.used + added).saturating_sub(removed - uncounted);
        self.disk_budget = self.disk_budget.saturating_sub(growth);
        Ok(())
    }
}
