//! The cluster's DNS: names of Services, pods and nodes from a zone that is a pure function of API objects, and everything
//! else from the node's own name servers or those of a stub domain. The responses are CoreDNS's, a superset of the
//! specification (github.com/kubernetes/dns, "Kubernetes DNS-Based Service Discovery").
//!
//! `node` follows the API and keeps the packet rules. `responder` serves the queries: for an agent, in a `daemon` that outlives it.
//!
//! Deliberately absent: zone transfers, DNSSEC.

pub mod answer;
mod cache;
mod config_maps;
mod corefile;
pub mod daemon;
mod daemon_process;
pub mod forward;
mod forward_limit;
mod host_view;
mod message;
mod metrics;
mod namespaces_and_nodes;
mod node;
pub mod options;
mod plugins;
mod records;
mod redirect;
mod responder;
mod role;
mod saved;
pub mod server;
pub mod stub_domains;
mod updates;
mod upstream_sockets;
mod wire;
pub mod zone;
mod zone_objects;

pub use daemon_process::DaemonConfig;
pub use node::{NodeConfig, run};
pub use responder::ResponderConfig;
pub use server::{Config, Error};
