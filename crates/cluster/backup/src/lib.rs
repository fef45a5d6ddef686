//! Backups and recovery: `skiff snapshot`, scheduled snapshots, `skiff store repair`, and the store's quota.
//!
//! `command`, `repair` and `server` are the entry points. `save` copies a `source` and the `key_files` into an `archive`,
//! which is kept in a `directory` and in `s3`; `restore` reads it back. All of these block, and run on a thread of their own.

#[macro_use]
extern crate printing;

pub mod archive;
pub mod command;
mod directory;
mod flags;
mod key_files;
pub mod quota;
pub mod repair;
mod restore;
pub mod s3;
mod save;
mod server;
mod source;
mod space;
mod support;

pub use flags::{ScheduleFlags, parse_schedule, read_passphrase};
pub use save::Installation;
pub use server::{Scheduler, StoreDump};
pub use support::{create_directory, revision_after_recovery, sync_directory};
