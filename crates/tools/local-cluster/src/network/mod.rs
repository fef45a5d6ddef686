//! The switch, and all that connects a cluster with this machine and the internet.
//!
//! It starts no node.

pub(crate) mod balancer;
pub(crate) mod egress;
pub(crate) mod internet;
pub(crate) mod kubeconfig;
pub(crate) mod loopback;
pub(crate) mod proxy;
pub(crate) mod published_ports;
pub(crate) mod registry;
pub(crate) mod switch;
pub(crate) mod udp_relay;
