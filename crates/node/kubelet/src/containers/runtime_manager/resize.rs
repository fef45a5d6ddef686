//! In-place resize of running containers.

use anyhow::bail;
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use small_code::StableSort;

use super::RuntimeManager;
use crate::rules::lifecycle::RuntimeContainer;
use crate::rules::lifecycle::resize::limits_during_resize;
use crate::rules::pod::find_container;
use crate::rules::podspec::{container_resources, pod_limits};

pub(crate) struct ResizeRequest {
    /// The containers whose resources differ from the granted ones.
    pub containers: Vec<RuntimeContainer>,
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
    /// Raises the pod's limits ahead of a restart. After a failure, the resize that follows tries again and reports it.
    pub async fn widen_pod_cgroup(&self, pod: &Pod, limits: Limits) {
        if let Err(error) = self.cgroups.apply(pod, limits).await {
            tracing::warn!(pod = crate::rules::pod::full_name(pod), %error, "failed to raise the limits of the pod's cgroup");
        }
    }

    /// Applies the granted resources, smallest container first, and returns them with the pod's new limits. Meanwhile
    /// the pod's cgroup allows both the old and the new.
    pub async fn resize(&self, pod: &Pod, resize: ResizeRequest) -> anyhow::Result<AppliedResize> {
        let after = pod_limits(pod);

        let mut used_by_pod = 0_u64;
        let mut updates = Vec::new();
        for RuntimeContainer { name, id, .. } in resize.containers {
            let Some(container) = find_container(pod, &name) else { continue };
            let mut cri_resources =
                container_resources(pod, &container, &self.node.resources, self.node.cluster.oom_scope());
            self.cpus.lift_quota(crate::rules::pod::uid(pod), &name, &mut cri_resources);

            let memory_limit = u64::try_from(cri_resources.memory_limit_in_bytes).unwrap_or(0);
            let used = if memory_limit == 0 { 0 } else { self.runtime.memory_in_use(&id).await? };
            if used > memory_limit {
                // The lower limit would trigger the OOM killer.
                bail!(
                    "attempting to set container {name:?} memory limit ({memory_limit}) below current usage ({used})"
                );
            }

            used_by_pod = used_by_pod.saturating_add(used);
            let resources = container.resources.clone().unwrap_or_default();
            updates.push((ResizedContainer { name, id, resources }, cri_resources));
        }

        // Containers that share a pod-level limit may each fit below it, and not together.
        if let Some(limit) = after.memory
            && resize.before.memory.is_none_or(|before| limit < before)
            && used_by_pod > limit.unsigned_abs()
        {
            bail!("attempting to set pod memory limit ({limit}) below current usage ({used_by_pod})");
        }

        updates.stable_sort_by_key(|(_, cri_resources)| {
            (cri_resources.memory_limit_in_bytes, cri_resources.cpu_quota)
        });

        self.cgroups.apply(pod, limits_during_resize(&resize.before, &after)).await?;
        let mut containers = Vec::new();
        for (container, cri_resources) in updates {
            self.runtime.update_container(&container.id, cri_resources).await?;
            containers.push(container);
        }
        self.cgroups.apply(pod, after).await?;
        Ok(AppliedResize { containers, pod_limits: after })
    }
}
