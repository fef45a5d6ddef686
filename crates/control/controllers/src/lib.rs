//! kube-controller-manager. A controller has a directory: `mod.rs` has its informers, triggers and writes; `plan.rs`
//! decides and is pure; `tests.rs` has tables of cases.
//!
//! Controllers never call each other: they meet at the API. The caller of [`run`] does the leader election.

pub mod attach_detach;
pub mod bootstrap_tokens;
pub mod certificates;
pub mod cluster_role_aggregation;
pub mod cron_job;
pub mod daemon_set;
pub mod deployment;
pub mod device_taint_eviction;
pub mod disruption;
pub mod endpoint_slice;
pub mod endpoint_slice_mirroring;
pub mod endpoints;
pub mod ephemeral_volume;
pub mod garbage_collector;
pub mod horizontal_pod_autoscaler;
pub mod job;
pub mod legacy_token_cleaner;
pub mod local_path;
pub mod namespace;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod options;
pub mod persistent_volume;
pub mod pod_gc;
pub mod replica_set;
pub mod resource_claim;
pub mod resource_quota;
pub mod root_ca;
pub mod service_account;
pub mod service_account_token;
pub mod service_cidr;
pub mod stateful_set;
pub mod storage_migration;
pub mod ttl_after_finished;
pub mod volume_protection;

pub mod any_kind;
mod api_errors;
mod batching;
mod controller_ref;
mod expectations;
mod finalizers;
mod go_format;
mod indices;
mod informers;
mod live;
mod manager;
mod pod_control;
mod resources;
mod revisions;
mod scale;
mod selection;
mod services;
mod slices;
mod subsets;
mod tuning;
mod wiring;

pub use indices::{ByLabel, ByOwner};
pub use informers::Informers;
pub use manager::{Config, run};
pub use resources::Resources;
pub use selection::{Selection, UnknownController};
pub use tuning::Tuning;
