//! A sandbox, as far as its network is concerned.

use std::path::Path;

use cri::messages::PodSandboxConfig;

/// The name of the pod's interface.
pub(crate) const POD_INTERFACE: &str = "eth0";

/// A sandbox that has a network namespace of its own.
#[derive(Clone, Copy, Debug)]
pub struct Attachment<'a> {
    /// The sandbox's ID.
    pub id: &'a str,
    /// Where its network namespace is mounted.
    pub netns: &'a Path,
    /// Its state directory, which is named by its ID and lies beside those of all other sandboxes.
    pub directory: &'a Path,
    /// What the kubelet requested.
    pub config: &'a PodSandboxConfig,
}
