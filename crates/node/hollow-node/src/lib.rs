//! Hollow nodes: kubelets that register, renew their Lease and report pod status without running containers.
//!
//! `skiff what-if` and the simulation run them on virtual time, and `skiff bench nodes` and `skiff envtest` build clusters from them.
//! A [`NodeScript`] sets their capacity and timing.

mod heartbeat;
mod kubelet;
mod proxy;
mod script;
mod status;

pub use heartbeat::NodeHeartbeat;
pub use kubelet::{HollowNode, StartTimes};
pub use proxy::{ProxyTraffic, start_hollow_proxy};
pub use script::{MAX_NODE_NUMBER, NodeScript};
