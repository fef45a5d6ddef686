//! The user that memory is charged to.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use crate::limits;
use crate::types::UserInfo;

/// The number of slots in tables that several users may share a slot of.
pub const STRIPES: usize = 64;

/// A [share holder](limits::share_holder), without its name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tenant {
    pub id: u64,
    /// Nodes and components are served even when users have taken a whole budget.
    pub is_system: bool,
}

impl Tenant {
    pub fn of(user: &UserInfo) -> Tenant {
        let id = BuildHasherDefault::<DefaultHasher>::default().hash_one(limits::share_holder(user));
        Tenant { id, is_system: limits::is_system(user) }
    }

    pub fn stripe(self) -> usize {
        self.id as usize % STRIPES
    }
}
