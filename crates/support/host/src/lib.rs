//! Skiff's interface to Linux: processes, mounts, cgroups, networking, files and machine information.
//!
//! This is the only crate that may use `unsafe` or start a process. It makes no decisions and knows no Kubernetes
//! object. Whatever callers need to fake is behind a trait.

pub mod access;
pub mod arp;
pub mod bind_mounts;
pub mod build_id;
pub mod cgroup;
pub mod confinement;
pub mod containers;
pub mod daemon_log;
pub mod damage;
pub mod dbus;
pub mod disk_reserve;
pub mod disk_usage;
pub mod distribution;
pub mod files;
pub mod forwarding;
pub mod fs_group;
pub mod heartbeat;
pub mod hidden_arguments;
pub mod ip_family;
pub mod iptables;
pub mod ipvs;
pub mod kernel_features;
pub mod known_mounts;
pub mod links;
pub mod lock;
pub mod logind;
pub mod machines;
pub mod memory;
pub mod mount;
pub mod namespaces;
mod netlink;
pub mod network;
pub mod nft;
pub mod notify;
pub mod nss;
pub mod paths;
pub mod pause;
pub mod ping;
pub mod process;
pub mod process_usage;
pub mod project_quota;
pub mod remove;
pub mod resolv_conf;
mod spawn;
pub mod system;
pub mod tunables;
pub mod unprivileged;
pub mod wireguard;
