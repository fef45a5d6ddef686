//! The switch, and all that connects a cluster with this machine and the internet.
//!
//! It starts no node.

pub(crate) mod kubeconfig;
pub(crate) mod udp_relay;
pub(crate) mod switch;
pub(crate) mod registry;
pub(crate) mod published_ports;
pub(crate) mod proxy;
pub(crate) mod loopback;
pub(crate) mod internet;
pub(crate) mod egress;
pub(crate) mod balancer;

