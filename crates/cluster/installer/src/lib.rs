//! `skiff install`, `skiff upgrade`, `skiff stop` and `skiff uninstall`: the binary and its systemd unit on one machine.

#[macro_use]
extern crate printing;

mod environment;
pub mod install;
mod joining;
pub mod notify;
pub mod oom;
pub mod processes;
pub mod secrets;
pub mod service;
pub mod service_command;
pub mod uninstall;
pub mod units;
pub mod upgrade;
