//! The names of pod cgroups, which depend on the cgroup driver.

use std::sync::{Arc, OnceLock};

use host::cgroup::Driver;
use k8s_openapi::api::core::v1::Pod;

use super::qos_class;
use crate::rules::pod::uid;

/// Names the cgroups of pods. Clones share the driver that the runtime reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodCgroupNames {
    root: String,
    configured: Driver,
    /// The runtime's cgroup driver, which must be matched.
    reported: Arc<OnceLock<Driver>>,
    /// The runtime's name, on which the names of container cgroups depend.
    runtime: Arc<OnceLock<String>>,
}

impl PodCgroupNames {
    /// For `kubepods` below `root`. `configured` is the driver unless the runtime reports another.
    pub fn new(root: &str, configured: Driver) -> Self {
        let root = format!("{}/kubepods", root.trim_end_matches('/'));
        Self { root, configured, reported: Arc::default(), runtime: Arc::default() }
    }

    /// Adopts the runtime's cgroup driver. Only the first call has an effect.
    pub(crate) fn adopt_runtime_driver(&self, reported: Driver) {
        let driver = *self.reported.get_or_init(|| reported);
        if driver != self.configured {
            tracing::info!(
                driver = if driver == Driver::Systemd { "systemd" } else { "cgroupfs" },
                "using the container runtime's cgroup driver instead of the configured one"
            );
        }
    }

    /// Names container cgroups as this runtime does. Only the first call has an effect.
    pub(crate) fn name_containers_as(&self, runtime_name: &str) {
        self.runtime.get_or_init(|| runtime_name.to_owned());
    }

    /// The cgroup of a container or sandbox, below its pod's.
    pub(crate) fn container(&self, pod: &str, id: &str) -> String {
        match (self.runtime.get().map(String::as_str), self.driver()) {
            (Some("cri-o"), Driver::Cgroupfs) => format!("{pod}/crio-{id}"),
            (Some("cri-o"), Driver::Systemd) => format!("{pod}/crio-{id}.scope"),
            (Some("docker"), Driver::Systemd) => format!("{pod}/docker-{id}.scope"),
            (_, driver) => driver.container_path(pod, id),
        }
    }

    /// The cgroup driver.
    pub fn driver(&self) -> Driver {
        self.reported.get().copied().unwrap_or(self.configured)
    }

    /// The parent cgroup of all pods.
    pub fn kubepods(&self) -> String {
        self.driver().cgroup_path(&self.root)
    }

    /// The parent cgroup of Burstable pods.
    pub(crate) fn burstable(&self) -> String {
        self.driver().cgroup_path(&format!("{}/burstable", self.root))
    }

    /// The parent cgroup of BestEffort pods.
    pub(crate) fn best_effort(&self) -> String {
        self.driver().cgroup_path(&format!("{}/besteffort", self.root))
    }

    /// The parent cgroup of the self-test's sandboxes.
    pub(crate) fn self_test(&self) -> String {
        self.driver().cgroup_path(&format!("{}/self-test", self.root))
    }

    /// A pod's cgroup.
    pub fn pod_cgroup(&self, pod: &Pod) -> String {
        let class = match qos_class(pod) {
            "Guaranteed" => "",
            "Burstable" => "/burstable",
            _ => "/besteffort",
        };
        self.in_class(class, uid(pod))
    }

    /// The pod's cgroup under each QoS class.
    pub(crate) fn in_every_qos_class(&self, uid: &str) -> [String; 3] {
        ["", "/burstable", "/besteffort"].map(|class| self.in_class(class, uid))
    }

    fn in_class(&self, class: &str, uid: &str) -> String {
        self.driver().cgroup_path(&format!("{}{class}/pod{uid}", self.root))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cgroup_of_the_self_test_is_that_of_format_1() {
        let fixture = include_str!("../../../../../testing/e2e/fixtures/node-state/self-test-sandbox.json");
        let sandbox: serde_json::Value = serde_json::from_str(fixture).expect("JSON");

        assert_eq!(sandbox["cgroupParent"], PodCgroupNames::new("/", Driver::Cgroupfs).self_test());
    }

    #[test]
    fn the_cgroup_driver_of_the_runtime_wins() {
        let groups = PodCgroupNames::new("/", Driver::Cgroupfs);
        let other = groups.clone();
        assert_eq!(groups.kubepods(), "/kubepods");
        assert_eq!(
            groups.in_every_qos_class("a-b"),
            ["/kubepods/poda-b", "/kubepods/burstable/poda-b", "/kubepods/besteffort/poda-b"]
        );
        groups.adopt_runtime_driver(Driver::Systemd);
        assert_eq!(other.kubepods(), "/kubepods.slice");
        assert_eq!(other.in_every_qos_class("a-b")[0], "/kubepods.slice/kubepods-poda_b.slice");
        assert_eq!(PodCgroupNames::new("/a/", Driver::Systemd).kubepods(), "/a.slice/a-kubepods.slice");
    }

    #[test]
    fn each_runtime_names_container_cgroups_in_its_own_way() {
        for (runtime, expected) in [
            ("containerd", ["/p/c", "/p/cri-containerd-c.scope"]),
            ("cri-o", ["/p/crio-c", "/p/crio-c.scope"]),
            ("docker", ["/p/c", "/p/docker-c.scope"]),
        ] {
            let names = [Driver::Cgroupfs, Driver::Systemd].map(|driver| {
                let groups = PodCgroupNames::new("/", driver);
                groups.name_containers_as(runtime);
                groups.container("/p", "c")
            });
            assert_eq!(names, expected);
        }
    }
}
