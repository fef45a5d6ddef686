//! The cluster's DNS: names of Services, pods and nodes from a zone that is a pure function of API objects, and everything
//! else from the node's own name servers or those of a stub domain. The responses are CoreDNS's, a superset of the
//! specification (github.com/kubernetes/dns, "Kubernetes DNS-Based Service Discovery").
//!
//! Deliberately absent: a cache (upstream name servers have one, and the zone is in memory), zone transfers, DNSSEC.

pub mod answer;
mod config_maps;
mod corefile;
pub mod forward;
mod forward_limit;
mod message;
mod namespaces_and_nodes;
mod node;
pub mod options;
mod plugins;
mod records;
mod redirect;
mod role;
mod saved;
pub mod server;
pub mod stub_domains;
mod wire;
pub mod zone;
mod zone_objects;

pub use node::{NodeConfig, run};
pub use server::{Config, Error};
