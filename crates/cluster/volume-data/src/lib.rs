//! Backs up, restores and moves local-path volumes. ADR 49 has the design.
//!
//! `command` writes a request on a PVC. The `controller` takes it, and opens a session to the `node` of each directory
//! involved, in which it gives the orders of `protocol`. A node's `restic` reaches its volume's part of the `repository` only
//! through that session.

#[macro_use]
extern crate printing;

pub mod command;
pub mod controller;
pub mod node;
mod node_reports;
pub mod options;
mod progress;
mod protocol;
mod repository;
mod restic;

pub use restic::ResticSources;
