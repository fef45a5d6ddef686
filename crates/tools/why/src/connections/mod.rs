//! The path of a connection: names, ports, listeners and NetworkPolicies.
//!
//! It does not say why a pod at either end is unhealthy.

pub(crate) mod addresses;
pub(crate) mod dependencies;
pub(crate) mod network_policies;
pub(crate) mod policy_path;
pub(crate) mod route;
pub(crate) mod service_ports;
pub(crate) mod sockets;
