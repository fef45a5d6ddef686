//! Add-ons: applies the files in a server's manifests directory, and keeps them applied.
//!
//! Every server applies its own directory with server-side apply. Servers meet in one ConfigMap for each file (`record`),
//! which says whose version of the file counts and which objects it has created.
//!
//! Layers, from the bottom: `object`, `manifest`, `directory` and `packaged` read and write files; `api` and `record` talk to
//! the API server; `ownership` and `strategy` adapt an apply to the live object; `addon` syncs one file; `controller` loops over all; `options` has the flags.

mod addon;
mod api;
mod controller;
mod directory;
mod manifest;
mod object;
pub mod options;
mod ownership;
mod packaged;
mod record;
mod strategy;

pub use controller::{Config, run};
