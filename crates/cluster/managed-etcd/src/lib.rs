//! High availability without an external etcd: each server supervises an etcd member that outlives it (docs/adr/0036).
//!
//! `server` drives a server's start, and `command` is `skiff etcd`. Below them, `joining` and `service` are the two sides of
//! a join, `member` keeps the member running, and `nodes` removes the members of deleted Nodes. All of these use
//! `membership` to change the cluster, `program` and `readiness` to choose an etcd, `process` and `account` to run it, and `files` for its state. `plan`,
//! `settings` and `version` are pure.

#[macro_use]
extern crate printing;

mod account;
pub mod command;
mod database;
mod defragmentation;
mod exit;
mod files;
mod flags;
mod joining;
mod member;
pub mod member_copy;
mod membership;
pub mod memory;
mod nodes;
mod plan;
mod process;
mod program;
mod protocol;
mod readiness;
mod server;
mod service;
mod settings;
mod sources;
mod token;
mod token_length;
mod tuning;
mod upgrade;
mod version;

pub use flags::HaFlags;
pub use program::check_installed_etcd;
pub use protocol::{LocalServer, SharedPassphrase};
pub use server::HighAvailability;
pub use settings::Settings;
pub use token::TokenAcceptor;
pub use token_length::ShortToken;
