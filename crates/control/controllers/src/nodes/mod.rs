//! The controllers of nodes and their devices, and of the pods that have lost either.

pub mod resource_claim;
pub mod device_taint_eviction;
pub mod pod_gc;
pub mod node_lifecycle;
pub mod node_ipam;

