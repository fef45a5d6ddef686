//! The controllers that work on every kind that discovery offers.

pub mod storage_migration;
pub mod resource_quota;
pub mod namespace;
pub mod garbage_collector;

