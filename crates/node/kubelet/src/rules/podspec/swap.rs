//! The swap limits of containers (`memorySwap.swapBehavior`).

use cri::messages::LinuxContainerResources;
use k8s_openapi::api::core::v1::Pod;

use crate::rules::pod::is_critical;

/// How the node limits the swap of containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SwapLimit {
    /// The runtime's default applies.
    #[default]
    Unmanaged,
    /// cgroup v1: memory and swap together stay within the memory limit.
    WithinMemoryLimit,
    /// cgroup v2: containers of Burstable pods share this many bytes, and others get none.
    Share(u64),
}

impl SwapLimit {
    /// Sets the limit of a container that requests `request` of the node's `capacity` bytes of memory.
    pub(super) fn apply(
        self,
        pod: &Pod,
        request: i64,
        capacity: i64,
        resources: &mut LinuxContainerResources,
    ) {
        let total = match self {
            Self::Unmanaged => return,
            Self::WithinMemoryLimit => {
                resources.memory_swap_limit_in_bytes = resources.memory_limit_in_bytes;
                return;
            }
            Self::Share(total) => total,
        };

        // The rules of upstream's `GetContainerSwapBehavior`.
        let may_swap = !is_critical(pod)
            && pod_rules::qos::class(pod).name() == "Burstable"
            && request != resources.memory_limit_in_bytes;
        let share = i128::from(request.min(capacity)) * i128::from(total) / i128::from(capacity.max(1));
        resources.unified.insert("memory.swap.max".to_owned(), if may_swap { share } else { 0 }.to_string());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rules::pod::CRITICAL_PRIORITY;

    #[test]
    fn only_burstable_containers_below_their_limit_get_a_share() {
        let limits = |swap: SwapLimit, limit: i64, priority: i32| {
            let container = json!({"name": "c", "resources": {"requests": {"memory": "100"}}});
            let pod = json!({"spec": {"containers": [container], "priority": priority}});
            let mut resources =
                LinuxContainerResources { memory_limit_in_bytes: limit, ..Default::default() };
            swap.apply(&serde_json::from_value(pod).expect("a pod"), 100, 1000, &mut resources);
            (resources.unified.remove("memory.swap.max"), resources.memory_swap_limit_in_bytes)
        };
        let share = |bytes: &str| (Some(bytes.to_owned()), 0);
        assert_eq!(limits(SwapLimit::Share(500), 200, 0), share("50"));
        assert_eq!(limits(SwapLimit::Share(500), 100, 0), share("0"));
        assert_eq!(limits(SwapLimit::Share(500), 200, CRITICAL_PRIORITY), share("0"));
        assert_eq!(limits(SwapLimit::WithinMemoryLimit, 200, 0), (None, 200));
        assert_eq!(limits(SwapLimit::Unmanaged, 200, 0), (None, 0));
    }
}
