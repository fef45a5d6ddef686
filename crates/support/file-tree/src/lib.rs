//! Change detection, moves and private copies of directory trees. Every function blocks.
//!
//! This runs as root on trees that a hostile pod is changing, and on streams from a hostile node. Every call is relative
//! to a descriptor and follows no symlink. Only directories and regular files are opened. A mount point is reported and
//! counts as an empty directory. An entry that vanishes or is replaced during a walk is left out.
//!
//! A copy has the source's owners, modes, mtimes, symlinks, hard links, holes, special files and extended attributes
//! (`user.*`, `trusted.*`, `security.capability` and POSIX ACLs). Entries are tracked by path, so whatever is renamed is
//! copied again. [`Limit`] lists the limits.
//!
//! `scan` turns a `walk` into `change`s, which `apply` performs at the other end of a `wire`. `clone` has them performed
//! directly, for a backup. A `manifest` says which files that need not read.

mod apply;
mod baseline;
mod blocks;
mod change;
mod clone;
mod error;
mod hash;
mod hiding;
mod holes;
mod manifest;
mod metadata;
mod open;
mod scan;
mod settle;
mod transfer;
mod walk;
mod wire;

pub use baseline::{Baseline, Forecast, Remainder, survey};
pub use clone::{Cloner, Method, Scope, can_clone};
pub use error::{Error, Limit};
pub use hiding::Hidden;
pub use holes::punch_holes;
pub use manifest::{Comparison, Manifest};
pub use open::Uncovered;
pub use transfer::{Pass, Receiver, Sender};
pub use walk::Survey;
