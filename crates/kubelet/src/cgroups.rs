//! Pod-level cgroups.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use host::cgroup::{Groups, Limits};
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use crate::metrics::CGROUP_DURATION;
use crate::pod::uid;
use crate::podspec::PodGroups;

pub(crate) struct CgroupManager {
    /// `None` in tests, which have no cgroups.
    pub cgroups: Option<Groups>,
    /// The UIDs of the pods whose cgroups this kubelet has set up, which tells an update from a creation.
    pub known: Mutex<BTreeSet<String>>,
    pub names: PodGroups,
    /// `cpuCFSQuota`: whether CPU limits are enforced.
    pub cpu_cfs_quota: bool,
    /// `podPidsLimit`
    pub pids: Option<i64>,
}

impl CgroupManager {
    /// Creates the pod's cgroup if it is missing, and sets its limits.
    pub async fn apply(&self, pod: &Pod, mut limits: Limits) -> Result<(), String> {
        let Some(cgroups) = &self.cgroups else { return Ok(()) };
        limits.cpu_quota = limits.cpu_quota.filter(|_| self.cpu_cfs_quota);
        limits.pids = self.pids;
        let is_new = self.known.lock().unwrap_or_else(PoisonError::into_inner).insert(uid(pod).to_owned());
        let started = Instant::now();
        let result = cgroups.apply(&self.names.of(pod), &limits).await;
        CGROUP_DURATION.with([if is_new { "create" } else { "update" }]).observe_duration(started.elapsed());
        result.map_err(|error| error.to_string())
    }

    /// Removes the pod's cgroup. Its QoS class may no longer be known, so all are tried.
    pub async fn remove(&self, uid: &str) -> std::io::Result<()> {
        let Some(cgroups) = &self.cgroups else { return Ok(()) };
        let started = Instant::now();
        for group in self.names.possible(uid) {
            if let Err(error) = cgroups.remove(&group).await {
                // Every container that the runtime knows has stopped, but not one that it was creating when it was killed.
                cgroups.kill(&group)?;
                return Err(error);
            }
        }
        self.known.lock().unwrap_or_else(PoisonError::into_inner).remove(uid);
        CGROUP_DURATION.with(["destroy"]).observe_duration(started.elapsed());
        Ok(())
    }
}
