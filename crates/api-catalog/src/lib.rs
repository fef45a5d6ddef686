//! The catalogue of built-in resources: one declarative entry each, and the small rules that are truly a kind's own.
//!
//! Names, scope, subresources, columns and selectable fields are data; defaulting and validation are pure functions
//! on JSON values, worded as upstream words them. Schemas come from `build.rs`. Nothing here does I/O, reads a clock,
//! or looks at other objects: what needs those (admission, allocation, authorization) is the API server's.

mod admission;
mod apiextensions;
mod apps;
pub mod at;
mod autoscaling;
mod batch;
mod catalog;
mod certificates;
mod check;
mod core;
pub mod custom;
mod devices;
mod entry;
mod explanations;
pub mod fill;
mod flow_control;
mod groups;
mod migration;
mod networking;
mod print;
mod rbac;
mod registration;
mod schemas;
mod storage;
mod storage_options;
mod usage;
mod warnings;

pub use apiextensions::has_valid_ca_bundle;
pub use catalog::{Catalog, catalog};
pub use core::service::settle_families;
