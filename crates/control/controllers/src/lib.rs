//! kube-controller-manager. A controller has a directory in the part for its subject: `mod.rs` has its informers, triggers and writes; `plan.rs`
//! decides and is pure; `tests.rs` has tables of cases.
//!
//! Controllers never call each other: they meet at the API. The caller of [`run`] does the leader election.

mod access;
mod all_kinds;
mod framework;
mod manager;
mod network;
mod nodes;
pub mod options;
mod storage;
mod workloads;

pub use access::{
    bootstrap_tokens, certificates, cluster_role_aggregation, legacy_token_cleaner, root_ca, service_account,
    service_account_token,
};
pub use all_kinds::{garbage_collector, namespace, resource_quota, storage_migration};
pub use framework::any_kind;
pub use framework::indices::{ByLabel, ByOwner};
pub use framework::informers::Informers;
pub use framework::resources::Resources;
pub use framework::selection::{Selection, UnknownController};
pub use framework::tuning::Tuning;
pub use manager::{Config, run};
pub use network::{endpoint_slice, endpoint_slice_mirroring, endpoints, service_cidr};
pub use nodes::{device_taint_eviction, node_ipam, node_lifecycle, pod_gc, resource_claim};
pub use storage::{attach_detach, ephemeral_volume, local_path, persistent_volume, volume_protection};
pub use workloads::{
    cron_job, daemon_set, deployment, disruption, horizontal_pod_autoscaler, job, replica_set, stateful_set,
    ttl_after_finished,
};
