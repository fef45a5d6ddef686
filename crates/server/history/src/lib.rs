//! The log of changes that a server keeps for `skiff history`. The command itself is in the `why` crate.
//!
//! The `recorder` queues the API server's committed writes and appends them, as encrypted `record`s, to
//! the `segments` in the data directory. Each record has the state before and after, so none depends on another,
//! and `erase` can remove those of one object. Queries find theirs through an `index` in memory.
//!
//! With a shared store, `peers` repeats a query on the other `servers`, and merges their `pages`.

mod erase;
mod index;
pub mod options;
mod pages;
mod peers;
pub mod record;
mod recorder;
mod segments;
mod servers;

pub use peers::OwnServer;
