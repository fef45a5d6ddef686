//! The controllers that create, scale and protect pods.

pub mod ttl_after_finished;
pub mod stateful_set;
pub(crate) mod revisions;
pub mod replica_set;
pub mod job;
pub mod horizontal_pod_autoscaler;
pub mod disruption;
pub mod deployment;
pub mod daemon_set;
pub mod cron_job;

