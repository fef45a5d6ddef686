//! The cgroups of pods, and the CPU weights of their QoS classes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use host::cgroup::{Groups, Limits};
use k8s_openapi::api::core::v1::Pod;
use node_files::io_error::NodeIoError;
use offload::Mutex;
use tokio::time::Instant;

use crate::resources::cpu_manager::CpuManager;
use crate::rules::pod::{spec, uid};
use crate::rules::podspec::{PodCgroupNames, cpu_shares, qos_class, with_cfs_period};
use crate::shared::metrics::CGROUP_DURATION;

pub(crate) struct CgroupManager {
    /// `None` in tests, which have no cgroups.
    pub cgroups: Option<Groups>,
    /// The pods whose cgroups this kubelet has set up, by UID, with the millicores that each adds to the Burstable class.
    pub known: Mutex<BTreeMap<String, i64>>,
    /// The weight that the Burstable class was last given. Held while the classes are written.
    pub burstable_shares: tokio::sync::Mutex<Option<u64>>,
    /// The node's allocatable millicores.
    pub allocatable_cpu: i64,
    pub names: PodCgroupNames,
    /// `cpuCFSQuota`: whether CPU limits are enforced.
    pub cpu_cfs_quota: bool,
    /// `cpuCFSQuotaPeriod`
    pub cfs_period: Option<Duration>,
    /// `podPidsLimit`
    pub pids: Option<i64>,
    pub cpus: Arc<CpuManager>,
}

impl CgroupManager {
    /// Creates the pod's cgroup if it is missing, and sets its limits.
    pub async fn apply(&self, pod: &Pod, limits: Limits) -> Result<(), NodeIoError> {
        let Some(cgroups) = &self.cgroups else { return Ok(()) };

        let mut limits = with_cfs_period(limits, self.cfs_period);
        // Upstream also drops the quota of a pod with exclusive CPUs (`DisableCPUQuotaWithExclusiveCPUs`).
        if limits.cpu_quota.is_some() && (!self.cpu_cfs_quota || self.cpus.has_exclusive_cpus(uid(pod))) {
            limits.cpu_quota = None;
        }
        limits.pids = self.pids;

        let burstable_millis = match qos_class(pod) {
            "Burstable" => pod_rules::resources::spec_requests(spec(pod)).milli_cpu,
            _ => 0,
        };
        let is_new = self.known.lock().insert(uid(pod).to_owned(), burstable_millis).is_none();

        let started = Instant::now();
        let group = self.names.pod_cgroup(pod);
        let result = cgroups.apply(&group, &limits).await;
        CGROUP_DURATION.with([if is_new { "create" } else { "update" }]).observe_duration(started.elapsed());
        result.map_err(NodeIoError::during("set up the cgroup", group))?;

        self.update_class_weights(cgroups).await;
        Ok(())
    }

    /// The kernel shares CPU time between siblings, so a pod's weight counts only within its class. The Burstable class
    /// therefore gets the sum of its requests, and BestEffort the minimum, as in upstream's `setCPUCgroupConfig`. A failure does
    /// not keep a pod from running, and the next change tries again.
    async fn update_class_weights(&self, cgroups: &Groups) {
        let mut written = self.burstable_shares.lock().await;
        let requested = self.known.lock().values().copied().fold(0, i64::saturating_add);
        let burstable = cpu_shares(requested);
        if *written == Some(burstable) {
            return;
        }

        let mut weights = vec![(self.names.burstable(), burstable)];
        if written.is_none() {
            weights.push((self.names.best_effort(), cpu_shares(0)));
            weights.push((self.names.kubepods(), cpu_shares(self.allocatable_cpu)));
        }

        *written = None;
        for (group, shares) in weights {
            let limits = Limits { cpu_shares: Some(shares), ..Limits::default() };
            if let Err(error) = cgroups.apply(&group, &limits).await {
                tracing::warn!(%error, group, "failed to set the CPU weight of a QoS class");
                return;
            }
        }
        *written = Some(burstable);
    }

    /// Removes the pod's cgroup. Its QoS class may no longer be known, so all are tried.
    pub async fn remove(&self, uid: &str) -> io::Result<()> {
        let Some(cgroups) = &self.cgroups else { return Ok(()) };

        let started = Instant::now();
        for group in self.names.in_every_qos_class(uid) {
            if let Err(error) = cgroups.remove(&group).await {
                // Every container that the runtime knows has stopped, but not one that it was creating when it was killed.
                cgroups.kill(&group)?;
                return Err(error);
            }
        }
        CGROUP_DURATION.with(["destroy"]).observe_duration(started.elapsed());

        let was_known = self.known.lock().remove(uid).is_some();
        if was_known {
            self.update_class_weights(cgroups).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use host::cgroup::{Driver, Hierarchy};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn qos_classes_are_weighted_by_the_requests_of_their_pods() {
        let root = tempfile::tempdir().expect("a directory");
        let hierarchy = Hierarchy::V1([("cpu".to_owned(), root.path().to_owned())].into());
        let manager = CgroupManager {
            cpus: Arc::default(),
            cgroups: Some(Groups::new(hierarchy, Driver::Cgroupfs)),
            known: Mutex::default(),
            burstable_shares: tokio::sync::Mutex::default(),
            allocatable_cpu: 4000,
            names: PodCgroupNames::new("/skiff-test-weights", Driver::Cgroupfs),
            cpu_cfs_quota: true,
            cfs_period: None,
            pids: None,
        };
        for (uid, cpu) in [("a", "500m"), ("b", "1"), ("a", "250m")] {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
            let pod = json!({"metadata": {"uid": uid}, "spec": {"containers": [container]}});
            manager
                .apply(&serde_json::from_value(pod).expect("a pod"), Limits::default())
                .await
                .expect("written");
        }
        let shares = |class: &str| {
            let group = root.path().join("skiff-test-weights/kubepods").join(class);
            std::fs::read_to_string(group.join("cpu.shares")).expect("a file")
        };
        assert_eq!(["", "burstable", "besteffort"].map(shares), ["4096", "1280", "2"]);
        manager.remove("b").await.expect("removed");
        assert_eq!(shares("burstable"), "256");
    }
}
