//! The rules behind `skiff why`: the chain of causes that keeps an object from its desired state, with suggested fixes.
//!
//! Rules are pure functions of a [`ClusterSnapshot`]. [`explain_object`] reads it with the user's own permissions, so an
//! explanation reveals nothing that the user may not read. A rule refers to an object outside the snapshot with a
//! placeholder, which `follow` replaces. Only the standard API is needed, and an explanation changes nothing.
//!
//! [`history`] is the command `skiff history`, which selects a cluster and an object in the same way.

#[macro_use]
extern crate printing;

mod admission;
mod cluster;
pub mod command;
mod containers;
mod deletion;
mod explanation;
mod follow;
mod generic;
pub mod history;
mod kubeconfig;
mod network_policies;
mod nodes;
mod pod_volumes;
mod pods;
mod pvcs;
mod query;
mod reader;
mod resource_claims;
mod rules;
mod scheduling;
mod services;
mod snapshot;
mod text;
mod workloads;

pub use explanation::{Cause, Explanation};
pub use kubeconfig::{KubeconfigFlags, Session};
pub use query::{ObjectQuery, explain_object, explain_problems, explain_unhealthy};
pub use reader::{Error, ResourcePath, discover, read_health};
pub use rules::explain;
pub use snapshot::{ClusterSnapshot, DraView, NetworkView};
