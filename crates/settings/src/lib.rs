//! The settings of `skiff server` and `skiff agent`: where they come from, and what is derived from them.

pub mod addressing;
pub mod packaged;
pub mod recorded;
