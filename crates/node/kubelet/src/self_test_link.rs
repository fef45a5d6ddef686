//! What the kubelet and the node's self-test tell each other.

use host::cgroup::Groups;
use tokio::sync::watch;

/// Clones share their channels.
#[derive(Clone, Debug, Default)]
pub struct SelfTestLink {
    /// Set by the kubelet when it is about to start pods.
    pub pod_settings: watch::Sender<Option<PodSettings>>,
    /// Set by the self-test.
    pub verdict: watch::Sender<Verdict>,
}

/// What the kubelet asks of the runtime for every pod.
#[derive(Clone, Debug)]
pub struct PodSettings {
    /// The cgroup for the test's sandboxes, beside those of pods. The test creates and removes it.
    pub cgroup_parent: String,
    /// The node's cgroups, with the runtime's driver.
    pub cgroups: Groups,
    /// Whether containers get `memory.oom.group`.
    pub oom_group: bool,
    /// Whether they get the runtime's seccomp profile without asking for it.
    pub seccomp_default: bool,
    /// The CNI configuration of Skiff's pod network, unless the node has another.
    pub cni_config_dir: Option<std::path::PathBuf>,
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
