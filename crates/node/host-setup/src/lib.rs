//! Prepares a host for pods: checks it against the configuration, gives the node's directories upstream's paths, and writes the
//! CNI configuration.
//!
//! It knows no pod, no runtime and no API.

pub mod cni_config;
pub mod host_settings;
pub mod standard_paths;
pub mod util_chains;
