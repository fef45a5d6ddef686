//! What a pod gets of the machine: admission, cgroups, CPUs, devices and ranges of user IDs.
//!
//! It starts no container, and knows no volume.

pub(crate) mod host_limits;
pub(crate) mod pod_resources;
pub(crate) mod user_namespaces;
pub(crate) mod topology_manager;
pub(crate) mod numa;
pub mod dra;
pub mod devices;
pub(crate) mod cpu_manager;
pub(crate) mod cgroups;
pub(crate) mod allocation;
pub(crate) mod isolation;
pub(crate) mod admission;

