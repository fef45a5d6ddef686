//! Sandboxes and containers: starting, probing, watching and stopping them, and keeping their logs and their network in order.
//!
//! It acts when a pod worker tells it to. It decides no restart, and writes no status.

pub(crate) mod host_ports;
pub mod host_shutdown;
pub(crate) mod log_rotation;
pub(crate) mod pleg;
pub(crate) mod pod_bridge;
pub(crate) mod port_guard;
pub(crate) mod probes;
pub(crate) mod runtime_manager;
