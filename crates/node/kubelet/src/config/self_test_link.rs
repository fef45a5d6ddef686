//! What the kubelet and the node's self-test tell each other.

use std::path::PathBuf;

use host::cgroup::{Groups, Hierarchy};
use tokio::sync::watch;

use crate::rules::pod_evidence::PodEvidence;

/// The name of the test's directory among those of pods.
pub(crate) const POD_DIRECTORY: &str = "self-test";

/// Clones share their channels.
#[derive(Clone, Debug, Default)]
pub struct SelfTestLink {
    /// Set by the kubelet when it is about to start pods.
    pub pod_settings: watch::Sender<Option<PodSettings>>,
    /// Set by the self-test.
    pub verdict: watch::Sender<Verdict>,
    /// The failures of real pods.
    pub evidence: PodEvidence,
    /// Why the pods' bridge cannot be repaired, if so.
    pub bridge_failure: watch::Sender<Option<String>>,
}

/// What the kubelet asks of the runtime for every pod.
#[derive(Clone, Debug)]
pub struct PodSettings {
    /// The cgroup for the test's sandboxes, beside those of pods. The test creates and removes it.
    pub cgroup_parent: String,
    /// The cgroups above those of pods, each with the QoS class that it holds. The first holds all.
    pub parent_cgroups: [(Option<&'static str>, String); 3],
    /// The node's cgroups, with the runtime's driver.
    pub cgroups: Groups,
    /// For reading their limits.
    pub hierarchy: Hierarchy,
    /// The directory for the test's volumes, beside those of pods. The test creates and removes it.
    pub pod_dir: PathBuf,
    /// Likewise, for its logs.
    pub log_dir: PathBuf,
    /// The directories in which every pod needs new files.
    pub written_dirs: Vec<PathBuf>,
    /// Whether containers get `memory.oom.group`.
    pub oom_group: bool,
    /// Whether they get the runtime's seccomp profile without asking for it.
    pub seccomp_default: bool,
    /// The CNI configuration of Skiff's pod network, unless the node has another.
    pub cni_config_dir: Option<PathBuf>,
}

impl PodSettings {
    /// Whether pods get their network from Skiff, and from no further plugin.
    pub fn has_only_own_network(&self) -> bool {
        self.cni_config_dir
            .as_deref()
            .is_some_and(|directory| !host_setup::cni_config::is_extended(directory))
    }
}

/// What the self-test means for the Ready condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// A node that is not Ready yet waits. One that is stays so.
    #[default]
    Pending,
    /// The self-test found nothing that keeps the node from being Ready.
    MayBeReady,
    /// The node is not Ready, for this reason.
    NotReady(String),
}
