//! What a pod gets of the machine: admission, cgroups, CPUs, devices and ranges of user IDs.
//!
//! It starts no container, and knows no volume.

pub(crate) mod admission;
pub(crate) mod allocation;
pub(crate) mod cgroups;
pub(crate) mod cpu_manager;
pub mod devices;
pub mod dra;
pub(crate) mod host_limits;
pub(crate) mod isolation;
pub(crate) mod numa;
pub(crate) mod pod_resources;
pub(crate) mod topology_manager;
pub(crate) mod user_namespaces;
