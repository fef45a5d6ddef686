//! kube-controller-manager. A controller has a directory: `mod.rs` has its informers, triggers and writes; `plan.rs`
//! decides and is pure; `tests.rs` has tables of cases.
//!
//! Controllers never call each other: they meet at the API. The caller of [`run`] does the leader election.

mod all_kinds;
mod access;
mod nodes;
mod storage;
mod network;
mod workloads;
mod framework;
pub mod options;

mod manager;

pub use all_kinds::storage_migration;
pub use all_kinds::resource_quota;
pub use all_kinds::namespace;
pub use all_kinds::garbage_collector;
pub use access::service_account_token;
pub use access::service_account;
pub use access::root_ca;
pub use access::legacy_token_cleaner;
pub use access::cluster_role_aggregation;
pub use access::certificates;
pub use access::bootstrap_tokens;
pub use nodes::resource_claim;
pub use nodes::device_taint_eviction;
pub use nodes::pod_gc;
pub use nodes::node_lifecycle;
pub use nodes::node_ipam;
pub use storage::volume_protection;
pub use storage::persistent_volume;
pub use storage::local_path;
pub use storage::ephemeral_volume;
pub use storage::attach_detach;
pub use network::service_cidr;
pub use network::endpoints;
pub use network::endpoint_slice_mirroring;
pub use network::endpoint_slice;
pub use workloads::ttl_after_finished;
pub use workloads::stateful_set;
pub use workloads::replica_set;
pub use workloads::job;
pub use workloads::horizontal_pod_autoscaler;
pub use workloads::disruption;
pub use workloads::deployment;
pub use workloads::daemon_set;
pub use workloads::cron_job;
pub use framework::any_kind;
pub use framework::indices::{ByLabel, ByOwner};
pub use framework::informers::Informers;
pub use manager::{Config, run};
pub use framework::resources::Resources;
pub use framework::selection::{Selection, UnknownController};
pub use framework::tuning::Tuning;
