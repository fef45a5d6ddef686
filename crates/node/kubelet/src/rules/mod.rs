//! Rules about pods: what to do next (`lifecycle`), what to ask of the runtime (`podspec`), and who is to blame for a failure.
//!
//! They do no I/O, and know neither the configuration nor any manager.

pub(crate) mod cpu_set;
pub(crate) mod lifecycle;
pub(crate) mod node_info;
pub(crate) mod pod;
pub mod pod_evidence;
pub(crate) mod pod_ips;
pub mod podspec;
