//! The cluster's DNS: names of Services and pods from a zone that is a pure function of Services and EndpointSlices
//! (github.com/kubernetes/dns, "Kubernetes DNS-Based Service Discovery"), and everything else from the node's own name
//! servers or those of a stub domain.
//!
//! Deliberately absent: a cache (upstream name servers have one, and the zone is in memory), zone transfers, DNSSEC.

pub mod answer;
mod config_maps;
pub mod forward;
mod node;
pub mod options;
mod redirect;
mod role;
pub mod server;
pub mod stub_domains;
mod wire;
pub mod zone;

pub use node::{NodeConfig, run};
pub use server::{Config, Error};
