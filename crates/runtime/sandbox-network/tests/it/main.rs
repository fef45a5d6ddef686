//! The pod network on the real kernel, in isolated network namespaces. Needs root, `nft`, `ip` and the CNI plugins.

mod bridge;
mod host_ports;
mod node;
mod plugins;
mod repair;
