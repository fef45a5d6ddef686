//! `skiff cluster`: a multi-node cluster on this machine. Each node is a set of Linux namespaces with its own address,
//! root directory and container runtime. A switch in its own network namespace connects them, and relays connections
//! between the cluster and this machine. An ordinary user's cluster has all of this inside one user namespace.
//!
//! Processes are found in /proc and not by PID files, so a half-created cluster is deleted like any other. There is no
//! daemon.

#[macro_use]
extern crate printing;

// Commands.
pub mod commands;
mod create;
mod dev_tools;
mod export;
mod images;
mod load;
mod logs;
mod membership;
mod options;
mod power;
mod readiness;
mod remove;
pub mod selection;
mod update;

// Whose cluster it is, and what that user may do.
mod context;
mod delegation;
mod requirements;
mod sudo;
mod user_namespace;

// Nodes.
mod archives;
mod environment;
mod etcd;
mod init;
mod node_root;
mod nodes;

// The switch.
mod balancer;
mod egress;
mod internet;
mod loopback;
mod published_ports;
mod registry;
mod renewal;
mod switch;
mod switch_process;
mod udp_relay;

// Shared by all.
mod kubeconfig;
mod layout;
mod mappings;
mod process;
mod progress;
mod proxy;
mod subnet;
