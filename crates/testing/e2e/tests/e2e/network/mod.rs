//! Services, DNS, NetworkPolicy and load balancers, with real packets.

mod access;
mod control_plane_vip;
mod dns_daemon;
pub mod gateway_api;
mod host_programs;
mod https;
pub mod internet;
pub mod load_balancers;
pub mod network_policy;
pub mod node_services;
pub mod protected_ports;
mod resolved;
pub mod services;
pub mod shared_network;
mod traefik_values;
mod wireguard;
