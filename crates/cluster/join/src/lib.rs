//! How a node joins a cluster and stays connected: tokens, cluster discovery, certificates by CSR, version skew,
//! failover between servers and the agent's tunnels; and `skiff user` and `skiff kubeconfig`, which admit people. Talks only to the API.

#[macro_use]
extern crate printing;

pub mod agent;
pub mod authority;
mod certificates;
mod discovery;
pub mod failover;
pub mod kubeconfig_command;
pub mod local_address;
mod restores;
pub mod revocation;
pub mod server_token;
pub mod session;
pub mod skew;
pub mod tls_bootstrap;
pub mod token;
pub mod token_command;
pub mod tunnel;
pub mod user_command;
mod user_kubeconfig;

pub use discovery::format_error_chain;
