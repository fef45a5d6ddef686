//! The controllers that work on every kind that discovery offers.
//!
//! They know `framework`, and no controller of another part.

pub mod garbage_collector;
pub mod namespace;
pub mod resource_quota;
pub mod storage_migration;
