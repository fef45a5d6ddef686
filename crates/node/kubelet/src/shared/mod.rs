//! What all managers use: the API, the CRI, container logs, metrics, and the handles by which they wake pod workers.
//!
//! It knows no manager, and of a pod worker only its handle.

pub(crate) mod api;
pub(crate) mod clock_steps;
pub(crate) mod events;
pub(crate) mod log_links;
pub(crate) mod log_reader;
pub(crate) mod metrics;
pub(crate) mod object_cache;
pub(crate) mod online_cpus;
pub(crate) mod pod_certificates;
pub(crate) mod runtime;
pub(crate) mod runtime_class;
pub(crate) mod tokens;
pub(crate) mod worker_registry;
