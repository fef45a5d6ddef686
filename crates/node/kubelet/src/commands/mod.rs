//! What other processes do to a node's runtime, whether or not its kubelet runs.
//!
//! It uses the CRI and the data directory, and no running manager.

pub mod images;
pub mod node_runtime;
