//! The node's side of local volumes: their directories, quotas and usage, and what is kept of deleted ones.
//!
//! It knows no container and mounts nothing into a pod; the kubelet's `volumes` does that.

pub mod hung_paths;
pub mod local_path;
pub mod volume_inventory;
