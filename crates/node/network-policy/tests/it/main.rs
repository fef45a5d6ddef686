//! The controller and kube-proxy on a real kernel, with real packets, in network namespaces without a route out. Needs
//! root, nft and iptables. The IPVS test needs the kernel that `make vm-test` boots.

mod api;
mod generated;
mod lifecycle;
mod model;
mod network;

use test_support::{TIMEOUT, isolate_network, wait_until};
