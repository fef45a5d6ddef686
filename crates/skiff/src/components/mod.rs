//! Each component alone, with upstream's flag names, so that any one can run in a process of its own and be swapped with
//! the stock one. A flag that is accepted does what it says; every other one is refused by name.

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
