//! `skiff cluster`: a multi-node cluster on this machine. Each node is a set of Linux namespaces with its own address,
//! root directory and container runtime. A switch in its own network namespace connects them, and relays connections
//! between the cluster and this machine. An ordinary user's cluster has all of this inside one user namespace.
//!
//! Processes are found in /proc and not by PID files, so a half-created cluster is deleted like any other. There is no
//! daemon.

#[macro_use]
extern crate printing;

pub mod commands;
mod context;
mod images;
mod layout;
mod network;
mod nodes;
mod owner;
mod progress;
pub mod selection;
