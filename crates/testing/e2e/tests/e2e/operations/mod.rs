//! Failures, recovery and the duties of a long-lived cluster.

pub mod cold_start;
pub mod console;
mod damaged_files;
mod double_mishaps;
pub mod etcd;
mod etcd_versions;
pub mod failures;
mod full_volumes;
mod greed;
pub mod kills;
pub mod longevity;
pub mod managed_etcd;
pub mod mishaps;
mod missing_disks;
pub mod monitoring;
pub mod outages;
pub mod renewal;
mod retold_changes;
pub mod rollouts;
pub mod rotation;
pub mod servers;
pub mod snapshots;
pub mod stalls;
mod supervision;
mod volumes;
pub mod what_if;
pub mod why;
