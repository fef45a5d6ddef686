//! The conditions by which a node reports its own problems. A Node has one only while it is true.

/// No pod, or none with an address of its own, can start.
pub const PODS_CANNOT_START: &str = "PodsCannotStart";
/// Some containers do not start, such as those with a memory limit or seccomp.
pub const CONTAINER_PROBLEM: &str = "ContainerProblem";
/// Some packet rules cannot be written.
pub const PACKET_RULES_PROBLEM: &str = "PacketRulesProblem";
/// Pods do not reach DNS, the API or each other.
pub const POD_NETWORK_PROBLEM: &str = "PodNetworkProblem";
/// One of Skiff's own processes or components keeps failing.
pub const PROCESS_PROBLEM: &str = "ProcessProblem";

/// A server's agent or etcd member keeps failing. The server sets it.
pub const SERVER_PROCESS_PROBLEM: &str = "ServerProcessProblem";
/// The node is Ready, but a server's requests to its kubelet fail. That server sets it.
pub const KUBELET_UNREACHABLE: &str = "KubeletUnreachable";

/// The conditions that the agent sets.
pub const ALL: [&str; 5] =
    [PODS_CANNOT_START, CONTAINER_PROBLEM, PACKET_RULES_PROBLEM, POD_NETWORK_PROBLEM, PROCESS_PROBLEM];

/// The taint for [`PODS_CANNOT_START`]. Its effect is `NoSchedule`, so running pods stay.
pub const TAINT: &str = "skiff.dev/pods-cannot-start";
