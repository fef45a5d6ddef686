//! `skiff cluster`: a cluster of several nodes on this machine. Each node is a machine of namespaces with its own address,
//! folders and runtime; a switch in a network namespace of its own connects them, so that nothing of it is a link, route
//! or rule of this machine's, and no packet leaves it, unless somebody asks for a way out.
//!
//! What runs is found by looking for it, not by files that say so: a cluster whose making was killed half-way is
//! deleted like any other. Deliberately absent: any daemon; each command ends when it is done.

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
mod switch;
