//! The rules behind `skiff why`: the chain of causes that keeps an object from its desired state, with suggested fixes.
//!
//! Rules are pure functions of a [`ClusterSnapshot`]. [`ask`] reads it with the user's own permissions, so an
//! explanation reveals nothing that the user may not read. Only the standard API is needed, and nothing is ever
//! changed.

mod admission;
mod containers;
mod deletion;
mod explanation;
mod network_policies;
mod pods;
mod pvcs;
mod query;
mod resource_claims;
mod rules;
mod scheduling;
mod services;
mod snapshot;
mod text;
mod workloads;

pub use explanation::{Cause, Explanation};
pub use query::{Error, ObjectQuery, ask, troubled};
pub use rules::explain;
pub use snapshot::{ClusterSnapshot, DraView, NetworkView};
