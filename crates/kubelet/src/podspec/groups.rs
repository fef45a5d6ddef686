//! Where the cgroups of pods are, which depends on who makes them.

use std::sync::{Arc, OnceLock};

use host::cgroup::Driver;
use k8s_openapi::api::core::v1::Pod;

use super::qos_class;
use crate::pod::uid;

/// The cgroups of this node's pods. Clones are one: what the runtime says holds for all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodGroups {
    root: String,
    told: Driver,
    /// What the runtime says; it must be asked for containers in groups that it can make.
    said: Arc<OnceLock<Driver>>,
}

impl PodGroups {
    /// Those in the cgroup `kubepods` below `root`, which `told` makes unless the runtime says otherwise.
    #[must_use]
    pub fn new(root: &str, told: Driver) -> Self {
        let root = format!("{}/kubepods", root.trim_end_matches('/'));
        Self { root, told, said: Arc::default() }
    }

    /// Takes the runtime's word. Once it was taken, it holds for as long as this process runs.
    pub(crate) fn follow_runtime(&self, said: Driver) {
        let driver = *self.said.get_or_init(|| said);
        if driver != self.told {
            tracing::info!(
                ?driver,
                "using the container runtime's cgroup driver instead of the configured one"
            );
        }
    }

    /// Who makes them.
    #[must_use]
    pub fn driver(&self) -> Driver {
        self.said.get().copied().unwrap_or(self.told)
    }

    /// The one that all are in.
    #[must_use]
    pub fn all(&self) -> String {
        self.driver().place(&self.root)
    }

    /// A pod's.
    #[must_use]
    pub fn of(&self, pod: &Pod) -> String {
        let class = match qos_class(pod) {
            "Guaranteed" => "",
            "Burstable" => "/burstable",
            _ => "/besteffort",
        };
        self.in_class(class, uid(pod))
    }

    /// Wherever a pod's may be of which only the uid is known.
    pub(crate) fn possible(&self, uid: &str) -> [String; 3] {
        ["", "/burstable", "/besteffort"].map(|class| self.in_class(class, uid))
    }

    fn in_class(&self, class: &str, uid: &str) -> String {
        self.driver().place(&format!("{}{class}/pod{uid}", self.root))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runtime_has_the_last_word() {
        let groups = PodGroups::new("/", Driver::Cgroupfs);
        let other = groups.clone();
        assert_eq!(groups.all(), "/kubepods");
        assert_eq!(
            groups.possible("a-b"),
            ["/kubepods/poda-b", "/kubepods/burstable/poda-b", "/kubepods/besteffort/poda-b"]
        );
        groups.follow_runtime(Driver::Systemd);
        assert_eq!(other.all(), "/kubepods.slice");
        assert_eq!(other.possible("a-b")[0], "/kubepods.slice/kubepods-poda_b.slice");
        assert_eq!(PodGroups::new("/a/", Driver::Systemd).all(), "/a.slice/a-kubepods.slice");
    }
}
