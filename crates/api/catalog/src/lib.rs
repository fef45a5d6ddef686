//! The catalog of built-in resources: one declarative entry each, with the kind's defaulting, validation and strategy.
//!
//! Names, scope, subresources, columns and selectable fields are data. Defaulting and validation are pure functions on
//! JSON values, with upstream's messages. Schemas come from `build.rs`. Nothing here does I/O, reads a clock or looks
//! at other objects: admission, allocation and authorization are in the API server.

mod admission;
mod api_service;
mod apiextensions;
mod apps;
pub mod at;
mod autoscaling;
mod batch;
mod beta;
mod catalog;
mod certificates;
mod check;
mod core;
pub mod custom;
mod dra;
pub mod empty_fields;
mod entry;
mod explanations;
pub mod fill;
mod flow_control;
mod groups;
mod metrics;
mod migration;
mod networking;
mod print;
mod rbac;
mod schemas;
mod storage;
mod storage_options;
mod warnings;

pub use apiextensions::{has_valid_ca_bundle, structural_violations};
pub use catalog::{Catalog, catalog};
pub use core::pod::pod_resources::default_pod_level_resources;
pub use core::service::resolve_ip_families;
