//! Pods, images, volumes and devices on a real node.

pub mod applications;
pub mod builtin_runtime;
mod conventions;
pub mod dra;
mod full_node;
mod helm_charts;
mod image_push;
pub mod images;
mod node_agents;
pub mod node_args;
pub mod pods;
pub mod pressure;
pub mod registries;
pub mod running_pods;
mod runtime_restart;
pub mod settings;
mod standard_paths;
pub mod storage;
pub mod tenants;
pub mod usage;
pub mod workloads;
