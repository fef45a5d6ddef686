//! Admission: the built-in plugins, webhooks and policies, and the chain that calls them. `gate` combines the plugins with
//! authentication and authorization.
//!
//! It commits nothing.

pub(crate) mod chain;
pub(crate) mod dns_egress;
pub mod gate;
pub(crate) mod plugins;
pub(crate) mod webhooks;
