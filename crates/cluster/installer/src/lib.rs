//! `skiff install`, `skiff upgrade`, `skiff stop` and `skiff uninstall`: the binary and its systemd unit on one machine.

mod environment;
pub mod install;
pub mod processes;
pub mod secrets;
pub mod service;
pub mod uninstall;
pub mod upgrade;
