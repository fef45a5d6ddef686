//! The controllers of nodes and their devices, and of the pods that have lost either.
//!
//! They know `framework`, and no controller of another part.

pub mod device_taint_eviction;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod pod_gc;
pub mod resource_claim;
