//! Makes failures visible: the checks of `skiff check-config`, which also run at each start, and the errors of a
//! server's agent.
//!
//! Checks leave nothing changed, and bind no port. Each module reads the machine, and decides in pure functions.

pub mod agent_log;
mod cgroups;
mod command;
mod finding;
mod firewall;
mod kernel;
mod names;
mod packet_rules;
mod ports;
mod privileges;
mod programs;
mod ranges;
mod setup;
mod shared_host;
mod wireguard;

pub use command::{
    CheckConfigFlags, at_start, before_install, check_config, check_local_cluster, container_problems,
    firewall_problems,
};
pub use finding::{Finding, Status};
pub use packet_rules::try_packet_rules;
pub use ranges::default_gateways;
pub use setup::{Node, Runtime, Setup};
pub use wireguard::WireGuardObstacle;
