//! The rules by which Helm, Argo CD and Flux write objects and wait for them. Pure.

pub mod annotations;
pub mod flux_settings;
pub mod health;
pub mod method;
pub mod permission;
