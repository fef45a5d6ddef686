//! The controllers that create, scale and protect pods.
//!
//! They know `framework`, and no controller of another part.

pub mod cron_job;
pub mod daemon_set;
pub mod deployment;
pub mod disruption;
pub mod horizontal_pod_autoscaler;
pub mod job;
pub mod replica_set;
pub(crate) mod revisions;
pub mod stateful_set;
pub mod ttl_after_finished;
