//! The benchmarks of `skiff bench`, one module each. Every figure is printed as a line with its name, value and unit.
//! `scripts/bench` compares the figures with their targets.

#[macro_use]
extern crate printing;

mod api;
pub mod etcd;
mod measure;
mod node_credentials;
pub mod nodes;
pub mod overload;
pub mod requests;
pub mod services;
pub mod writes;
