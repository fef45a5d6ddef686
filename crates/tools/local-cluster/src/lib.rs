//! `skiff cluster`: a multi-node cluster on this machine. Each node is a set of Linux namespaces with its own address,
//! directories and container runtime. A switch in its own network namespace connects them, so the cluster adds no link,
//! route or rule to this machine and has no egress, unless it is created with `--internet`.
//!
//! Processes are found in /proc and not by PID files, so a half-created cluster is deleted like any other. There is no
//! daemon.

mod balancer;
pub mod commands;
mod create;
mod etcd;
mod init;
mod internet;
mod kubeconfig;
mod layout;
mod load;
mod nodes;
mod process;
mod remove;
mod renewal;
mod requirements;
mod switch;
