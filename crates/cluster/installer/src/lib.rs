//! `skiff install`, `skiff upgrade`, `skiff stop` and `skiff uninstall`: the binary and its systemd unit on one machine.
//! `cluster_upgrade` runs the upgrade on every machine of a cluster, and `image_push` sends images the same way.

#[macro_use]
extern crate printing;

mod binary;
pub mod cluster_upgrade;
mod environment;
pub mod image_push;
pub mod install;
pub mod installed;
mod joining;
mod machines;
mod migrations;
mod node_check;
pub mod notify;
pub mod oom;
pub mod openrc;
pub mod processes;
pub mod secrets;
pub mod service;
pub mod service_command;
pub mod trial;
pub mod uninstall;
pub mod units;
pub mod upgrade;
pub mod versions;
