//! `skiff import`: moves any Kubernetes cluster into a new data directory.
//!
//! [`copy`] reads a cluster, also for `skiff what-if`. `plan` decides what is left out and what changes, and is pure. `target`
//! writes the data directory.

#[macro_use]
extern crate printing;

pub mod command;
pub mod copy;
pub mod networks;
mod plan;
mod target;
