//! Which container runtime a test's nodes run, and a view of containers that is the same on both.

/// The variable that stands for `--container-runtime`.
pub const FLAG_VARIABLE: &str = "SKIFF_CONTAINER_RUNTIME";

/// A shell command that prints the ID and the first PID of each running container and pause process. It asks the kernel, so it
/// also works while the runtime is down.
pub const TASKS: &str = "grep -s 'kubepods.*/pod' /proc/[0-9]*/cgroup | sed -nE 's,^/proc/([0-9]+)/.*/([0-9a-f]{64})$,\\2 \\1,p' \
                         | sort -k1,1 -k2,2n | awk '!seen[$1]++'";

/// The `--container-runtime` of a test's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    Builtin,
    Containerd,
    /// No flag: the node chooses, or has an external runtime.
    Unset,
}

impl Runtime {
    /// This runtime, unless `SKIFF_TEST_RUNTIME` names another.
    pub fn unless_overridden(self) -> Self {
        match std::env::var("SKIFF_TEST_RUNTIME").ok().as_deref() {
            None => self,
            Some("builtin") => Self::Builtin,
            Some("containerd") => Self::Containerd,
            Some(other) => panic!("SKIFF_TEST_RUNTIME must be builtin or containerd, not {other:?}"),
        }
    }

    /// The environment that selects it.
    pub fn environment(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Builtin => Some((FLAG_VARIABLE, "builtin")),
            Self::Containerd => Some((FLAG_VARIABLE, "containerd")),
            Self::Unset => None,
        }
    }

    /// What its version begins with.
    pub fn scheme(self) -> &'static str {
        if self == Self::Builtin { "skiff://" } else { "containerd://" }
    }

    /// The lines of [`TASKS`] for so many pods with one container each. Only containerd gives each a pause process.
    pub fn tasks_of(self, pods: usize) -> usize {
        if self == Self::Builtin { pods } else { 2 * pods }
    }

    /// A pattern for the command line of its daemon.
    pub fn daemon(self) -> &'static str {
        if self == Self::Builtin { "^[^ ]* runtime --root" } else { "^[^ ]*containerd --config" }
    }
}

/// A shell command that prints the PID of the container with this `containerID`.
pub fn find_process(container_id: &str) -> String {
    let id = container_id.rsplit('/').next().expect("an ID");
    format!("{TASKS} | awk '$1 == \"{id}\" {{ print $2 }}'")
}
