//! Renews the certificates of `skiff server`, and rotates the cluster's CAs and keys without a restart.
//!
//! A rotation has three steps: trust a new key, use it, and drop the old one. `steps` computes each as new contents of a key
//! file. `command` asks the running server for a step through `request`, and `server` takes it once `safety` has no
//! objection. `peers` carries it to the other servers, and `certificates` puts the files into effect. `check` reports.

#[macro_use]
extern crate printing;

mod certificates;
mod check;
pub mod command;
mod peers;
mod request;
mod safety;
mod server;
mod steps;

pub use certificates::{ControllerAuthority, ServerCertificates, Settings};
pub use peers::{ServerIdentity, known_servers};
pub use server::{ReloadHook, run};
