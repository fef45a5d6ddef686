//! In-place resize of running containers.

use anyhow::bail;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use small_code::StableSort;

use super::RuntimeManager;
use crate::lifecycle::Container as Found;
use crate::lifecycle::resize::meanwhile;
use crate::pod::find_container;
use crate::podspec::{container_resources, pod_limits};

pub(crate) struct Resize {
    /// The containers whose resources differ from the granted ones.
    pub containers: Vec<Found>,
    /// The current limits of the pod's cgroup.
    pub before: Limits,
}

pub(crate) struct ResizedContainer {
    pub name: String,
    pub id: String,
    pub resources: ResourceRequirements,
}

pub(crate) struct AppliedResize {
    pub containers: Vec<ResizedContainer>,
    /// The new limits of the pod's cgroup.
    pub pod_limits: Limits,
}

impl RuntimeManager {
    /// Applies the granted resources, smallest container first, and returns them with the pod's new limits. Meanwhile
    /// the pod's cgroup allows both the old and the new.
    pub async fn resize(&self, pod: &Pod, resize: Resize) -> anyhow::Result<AppliedResize> {
        let after = pod_limits(pod);

        let mut updates = Vec::new();
        for Found { name, id, .. } in resize.containers {
            let Some(container) = find_container(pod, &name) else { continue };
            let mut wanted =
                container_resources(pod, &container, &self.node.resources, self.node.cluster.oom_scope());
            self.cpus.lift_quota(crate::pod::uid(pod), &name, &mut wanted);
            let bytes = u64::try_from(wanted.memory_limit_in_bytes).unwrap_or(0);
            let used = if bytes == 0 { 0 } else { self.runtime.memory_in_use(&id).await? };
            if used > bytes {
                // The lower limit would trigger the OOM killer.
                bail!(
                    "attempting to set container {name:?} memory limit ({bytes}) below current usage ({used})"
                );
            }
            let resources = container.resources.clone().unwrap_or_default();
            updates.push((ResizedContainer { name, id, resources }, wanted));
        }
        updates.stable_sort_by_key(|(_, wanted)| (wanted.memory_limit_in_bytes, wanted.cpu_quota));
        self.cgroups.apply(pod, meanwhile(&resize.before, &after)).await?;
        let mut containers = Vec::new();
        for (container, wanted) in updates {
            self.runtime.update_container(&container.id, wanted).await?;
            containers.push(container);
        }
        self.cgroups.apply(pod, after).await?;
        Ok(AppliedResize { containers, pod_limits: after })
    }
}
