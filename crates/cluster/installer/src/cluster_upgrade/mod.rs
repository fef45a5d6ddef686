//! `skiff upgrade --cluster`: runs `skiff upgrade` on one machine after the other, through the API server.
//!
//! `command` drives the upgrade of the crate's `machines`, under `lock`. `server` takes the snapshot and relays requests to the other
//! servers, while the API server reaches agents through their tunnels. `machine` serves the operations. No progress is stored: a
//! machine is done if it runs the binary.

pub mod command;
mod lock;
pub mod machine;
pub mod server;
