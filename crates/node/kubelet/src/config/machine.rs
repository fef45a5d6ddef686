//! What of the machine is left to pods: swap, and reservations for the system.

use std::collections::BTreeSet;

/// `memorySwap.swapBehavior`
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub enum SwapBehavior {
    /// Containers do not swap.
    NoSwap,
    /// Containers of Burstable pods swap in proportion to their memory request.
    LimitedSwap,
}

/// Resources reserved for the system and the kubelet, and so not allocatable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// Millicores.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes on the file system of the data directory.
    pub ephemeral_storage: u64,
    /// Process IDs.
    pub pids: u64,
}

/// `enforceNodeAllocatable`: the cgroups that are limited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enforcement {
    /// The values of the field, for `/configz`.
    pub levels: BTreeSet<String>,
    /// Existing cgroups, each with the reservation that it is limited to.
    pub reserved_cgroups: Vec<(String, Reserved)>,
}

impl Enforcement {
    /// Whether all pods together are limited to what is not reserved.
    pub(crate) fn limits_pods(&self) -> bool {
        self.levels.contains("pods")
    }
}

impl Default for Enforcement {
    fn default() -> Self {
        Self { levels: ["pods".to_owned()].into(), reserved_cgroups: Vec::new() }
    }
}
