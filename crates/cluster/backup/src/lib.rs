//! Backups and recovery: `skiff snapshot`, scheduled snapshots, `skiff store repair`, and the store's quota.
//!
//! `command`, `repair` and `server` are the entry points. `save` copies a `source` and the `key_files` into an `archive`,
//! which is kept in a `directory`, in `s3` and `in_repository` of the volumes' backups; `restore` reads it back. `sealing` decides
//! what may leave the machine, `unsealed` finds what left it before, and `retention` removes only what has the cluster's `identity`.
//! A snapshot also carries its `server_settings` to an empty machine.
//! Only one cluster is the repository's `writer`. A server's `record` gives its ID, and its settings, to the commands, and its `removals` outlast a restore.
//! All of these block, and run on a thread of their own.

#[macro_use]
extern crate printing;

pub mod archive;
pub mod command;
mod directory;
mod flags;
mod identity;
mod in_repository;
mod key_files;
mod listing;
mod passphrases;
pub mod quota;
mod record;
mod removals;
pub mod repair;
pub mod repository;
mod restore;
mod retention;
pub mod s3;
mod save;
mod sealing;
mod server;
mod server_settings;
mod source;
mod space;
mod support;
mod unsealed;
mod writer;

pub use flags::{ScheduleFlags, parse_schedule, read_passphrase};
pub use in_repository::{RepositorySnapshot, RepositorySnapshots};
pub use removals::RemovalsFile;
pub use save::Installation;
pub use server::{Scheduler, StoreDump};
pub use server_settings::{FlagValues, RunningSettings, ServerService};
pub use support::{create_directory, revision_after_recovery, sync_directory};
pub use writer::{ReadOnly, RepositoryWriter};
