//! Wires the tools to a kubeconfig, and their parts in the server to its flags.
//!
//! It starts neither a server nor an agent.

pub(crate) mod cli_tools;
pub(crate) mod images;
pub(crate) mod notifications;
pub(crate) mod upgrade;
pub(crate) mod users;
pub(crate) mod volumes;
pub(crate) mod why;
