//! In-place resize of running containers.

use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

use super::{RuntimeManager, text};
use crate::lifecycle::Container as Found;
use crate::lifecycle::resize::meanwhile;
use crate::pod::find_container;
use crate::podspec::{container_resources, pod_limits};

/// What a resize is told.
pub(crate) struct Resize {
    /// Those that do not have what they were granted.
    pub containers: Vec<Found>,
    /// What the pod's group is limited to.
    pub before: Limits,
}

impl RuntimeManager {
    /// Gives running containers the resources that the pod was granted; says what they and the pod's group have now. The group
    /// allows both the old and the new while containers change, and the smaller go first.
    pub async fn resize(
        &self,
        pod: &Pod,
        resize: Resize,
    ) -> Result<(Vec<(String, String, ResourceRequirements)>, Limits), String> {
        let after = pod_limits(pod);

        let mut updates = Vec::new();
        for Found { name, id, .. } in resize.containers {
            let Some(container) = find_container(pod, &name) else { continue };
            let wanted =
                container_resources(pod, &container, &self.node.resources, self.node.cluster.oom_scope());
            let bytes = u64::try_from(wanted.memory_limit_in_bytes).unwrap_or(0);
            let used = if bytes == 0 { 0 } else { self.runtime.memory_in_use(&id).await.map_err(text)? };
            if used > bytes {
                // The kernel would make room by ending processes.
                return Err(format!(
                    "attempting to set container {name:?} memory limit ({bytes}) below current usage ({used})"
                ));
            }
            updates.push((name, id, wanted, container.resources.clone().unwrap_or_default()));
        }
        updates.sort_by_key(|(_, _, wanted, _)| (wanted.memory_limit_in_bytes, wanted.cpu_quota));
        self.cgroups.apply(pod, meanwhile(&resize.before, &after)).await?;
        let mut has = Vec::new();
        for (name, id, wanted, resources) in updates {
            self.runtime.update_container(&id, wanted).await.map_err(text)?;
            has.push((name, id, resources));
        }
        self.cgroups.apply(pod, after).await?;
        Ok((has, after))
    }
}
