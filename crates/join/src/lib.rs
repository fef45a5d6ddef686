//! How a node joins a cluster and stays connected: bootstrap tokens, cluster discovery, certificates by CSR, version skew
//! and the agent's tunnels. Talks only to the API.

pub mod agent;
mod certificates;
mod discovery;
pub mod skew;
pub mod tls_bootstrap;
pub mod token;
pub mod token_command;
pub mod tunnel;
