//! Enforces [NetworkPolicy](https://kubernetes.io/docs/concepts/services-networking/network-policies/) for the pods of
//! one node. Policies, pods and namespaces become a plan (pure), the plan becomes an nftables script (pure), and the
//! script is applied in one transaction. The rules outlive the process.
//!
//! Deliberately absent: Services. Packets are filtered after kube-proxy has translated their destination.

mod controller;
mod gate;
mod intervals;
mod kernel;
mod partial;
mod plan;
pub mod pod;
pub mod policy;
mod script;
mod self_test;
mod sources;

pub use controller::{Config, Controller, DEGRADED};
pub use gate::{RulesPending, StartGate};
pub use kernel::{BRIDGE_SYSCTLS, Error};
pub use script::TABLE;
pub use self_test::SelfTestAccess;
