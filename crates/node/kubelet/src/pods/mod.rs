//! The sync loop, and a worker for each pod that feeds `lifecycle`, carries out its decisions and reports the status.
//!
//! It calls the managers of all other parts, and none of them knows it.

pub mod inputs;
pub(crate) mod setup;
pub(crate) mod static_pods;
pub(crate) mod status_manager;
pub(crate) mod workers;
