//! Controllers that run inside every API server and write through its loopback client.
//!
//! Those of Service allocation and of APIServices are in `allocation` and `aggregation`.

pub mod cluster_authentication;
pub mod crd;
pub mod dns_proxy_label;
pub mod endpoint_reconciler;
pub mod event_ttl;
pub mod legacy_token_tracking;
pub mod priority_and_fairness;
