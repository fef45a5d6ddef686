//! `skiff upgrade --cluster`: runs `skiff upgrade` on one machine after the other, through the API server.
//!
//! `command` drives the upgrade through `client`, under `lock`; `survey` finds the machines, and `plan` decides about them.
//! `server` takes the snapshot and relays requests to the other servers, while the API server reaches agents through their
//! tunnels. `machine` serves the operations of `protocol`. No progress is stored: a machine is done if it runs the binary.

pub(crate) mod client;
pub mod command;
mod lock;
pub mod machine;
pub(crate) mod plan;
mod protocol;
pub mod server;
pub(crate) mod survey;
