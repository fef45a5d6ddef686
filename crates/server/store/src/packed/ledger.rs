//! Counts the bases that current values keep in memory. A delta keeps its base alive after the base's own key has changed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use super::{Form, Packed};

/// Identifies the base of a delta, without keeping its bytes. No other value gets the same address while this exists.
#[derive(Clone, Debug)]
pub(crate) struct BaseId(Weak<Form>);

impl BaseId {
    /// `None` for a whole value.
    pub(crate) fn of(value: &Packed) -> Option<BaseId> {
        match &*value.0 {
            Form::Whole(_) => None,
            Form::Delta { base, .. } => Some(BaseId(Arc::downgrade(&base.0))),
        }
    }

    fn address(&self) -> usize {
        self.0.as_ptr().addr()
    }
}

#[derive(Debug)]
struct Users {
    count: u32,
    base_bytes: u32,
}

/// The number of deltas against each base.
#[derive(Debug, Default)]
pub(crate) struct BaseLedger {
    users: BTreeMap<usize, Users>,
    bytes: u64,
}

impl BaseLedger {
    /// The size of all bases that are in use.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn add(&mut self, value: &Packed) {
        let Some(base) = BaseId::of(value) else { return };
        let base_bytes = u32::try_from(value.base().size()).unwrap_or(u32::MAX);
        let users = self.users.entry(base.address()).or_insert(Users { count: 0, base_bytes });
        users.count += 1;
        if users.count == 1 {
            self.bytes += u64::from(base_bytes);
        }
    }

    pub(crate) fn remove(&mut self, base: &BaseId) {
        let Entry::Occupied(mut users) = self.users.entry(base.address()) else { return };
        users.get_mut().count -= 1;
        if users.get().count == 0 {
            self.bytes -= u64::from(users.remove().base_bytes);
        }
    }

    /// Whether the base stays in memory when one of its deltas is replaced.
    pub(crate) fn has_several_users(&self, base: &BaseId) -> bool {
        self.users.get(&base.address()).is_some_and(|users| users.count > 1)
    }
}
