//! kube-controller-manager. A controller has a directory: `mod.rs` has its informers, triggers and writes; `plan.rs`
//! decides and is pure; `tests.rs` has tables of cases.
//!
//! Controllers never call each other: they meet at the API. The caller of [`run`] does the leader election.

mod access;
mod all_kinds;
mod framework;
mod network;
mod nodes;
pub mod options;
mod storage;
mod workloads;

mod manager;

pub use access::bootstrap_tokens;
pub use access::certificates;
pub use access::cluster_role_aggregation;
pub use access::legacy_token_cleaner;
pub use access::root_ca;
pub use access::service_account;
pub use access::service_account_token;
pub use all_kinds::garbage_collector;
pub use all_kinds::namespace;
pub use all_kinds::resource_quota;
pub use all_kinds::storage_migration;
pub use framework::any_kind;
pub use framework::indices::{ByLabel, ByOwner};
pub use framework::informers::Informers;
pub use framework::resources::Resources;
pub use framework::selection::{Selection, UnknownController};
pub use framework::tuning::Tuning;
pub use manager::{Config, run};
pub use network::endpoint_slice;
pub use network::endpoint_slice_mirroring;
pub use network::endpoints;
pub use network::service_cidr;
pub use nodes::device_taint_eviction;
pub use nodes::node_ipam;
pub use nodes::node_lifecycle;
pub use nodes::pod_gc;
pub use nodes::resource_claim;
pub use storage::attach_detach;
pub use storage::ephemeral_volume;
pub use storage::local_path;
pub use storage::persistent_volume;
pub use storage::volume_protection;
pub use workloads::cron_job;
pub use workloads::daemon_set;
pub use workloads::deployment;
pub use workloads::disruption;
pub use workloads::horizontal_pod_autoscaler;
pub use workloads::job;
pub use workloads::replica_set;
pub use workloads::stateful_set;
pub use workloads::ttl_after_finished;
