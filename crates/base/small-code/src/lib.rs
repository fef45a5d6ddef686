//! Replacements for generic functions that the compiler would copy, at several kilobytes each, for every call.
//!
//! Each hands its work to code that exists once in the binary. See ADR 39.

mod collect;
mod panics;
mod sort;
mod task;

pub use collect::CollectBTree;
pub use panics::{PanicIsFatal, contain_panics, fatal_panic};
pub use sort::StableSort;
pub use task::{NoOutput, SpawnBoxed, SpawnBoxedInSet, spawn_blocking};
