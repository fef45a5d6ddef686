//! The cgroups and the swap with which this host can limit pods.

use host::cgroup::Hierarchy;
use host::system::tunables;

use crate::config::{Config, SwapBehavior};
use crate::rules::podspec::SwapLimit;

/// The host's cgroups. A node in a user namespace may have none, and then gets a hierarchy without controllers, which
/// limits and measures nothing.
pub(crate) fn detect_cgroups() -> std::io::Result<Hierarchy> {
    let is_in_user_namespace = image_store::Store::uses_user_xattrs();
    match Hierarchy::detect() {
        Err(error) if is_in_user_namespace => {
            tracing::warn!(%error, "the CPU and memory of pods are neither limited nor measured");
            Ok(Hierarchy::V1([].into()))
        }
        detected => detected,
    }
}

/// How the swap of containers is limited on this host.
pub(crate) fn swap_limit(config: &Config, hierarchy: &Hierarchy) -> std::io::Result<SwapLimit> {
    let Some(behavior) = config.swap_behavior else { return Ok(SwapLimit::Unmanaged) };
    let (_, total) = tunables::swap()?;
    if !hierarchy.limits_swap() {
        if total > 0 {
            tracing::warn!(
                "memorySwap.swapBehavior has no effect: the kernel does not account swap to cgroups"
            );
        }
        return Ok(SwapLimit::Unmanaged);
    }

    Ok(match (behavior, hierarchy) {
        (SwapBehavior::LimitedSwap, Hierarchy::V2(_)) => SwapLimit::Share(total),
        (SwapBehavior::NoSwap, Hierarchy::V2(_)) => SwapLimit::Share(0),
        (behavior, Hierarchy::V1(_)) => {
            if behavior == SwapBehavior::LimitedSwap {
                tracing::warn!("memorySwap.swapBehavior: LimitedSwap needs cgroup v2; NoSwap applies");
            }
            SwapLimit::WithinMemoryLimit
        }
    })
}
