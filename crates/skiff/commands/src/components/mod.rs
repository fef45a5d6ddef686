//! Starts single components with upstream's flags, so that each can run in its own process and be swapped with the
//! stock one. Unsupported flags are rejected by name.

pub mod announcer;
#[cfg(test)]
mod config_tests;
pub mod control_plane;
pub mod dns;
pub mod kube_apiserver;
pub mod kube_proxy;
pub mod kubelet;
mod node_network;
pub mod pod_network;
