//! Wake-up signals for a worker, kept as bits so that repeated ones coalesce.

use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// The pod's containers or sandboxes changed.
    Runtime = 1,
    /// The runtime responds again, or has new images or network configuration.
    RuntimeRecovered = 2,
    /// A referenced ConfigMap, Secret or ClusterTrustBundle changed.
    ObjectChanged = 4,
    Probes = 8,
    /// Resizes may now be requested, or a deferred one was granted.
    Allocation = 16,
    Evicted = 32,
    /// The node is short of disk space: a finished pod removes its containers.
    ReclaimDisk = 64,
    /// The wall clock has jumped, so times that were computed from it are wrong.
    ClockStepped = 128,
}

const ALL: [Signal; 8] = [
    Signal::Runtime,
    Signal::RuntimeRecovered,
    Signal::ObjectChanged,
    Signal::Probes,
    Signal::Allocation,
    Signal::Evicted,
    Signal::ReclaimDisk,
    Signal::ClockStepped,
];

#[derive(Debug, Default)]
pub(crate) struct Signals {
    bits: AtomicU8,
    notify: Notify,
}

impl Signals {
    pub fn raise(&self, signal: Signal) {
        self.bits.fetch_or(signal as u8, Ordering::AcqRel);
        self.notify.notify_one();
    }

    pub async fn raised(&self) {
        self.notify.notified().await;
    }

    /// The signals raised since the last call.
    pub fn take(&self) -> Vec<Signal> {
        let bits = self.bits.swap(0, Ordering::AcqRel);
        ALL.into_iter().filter(|signal| bits & *signal as u8 != 0).collect()
    }
}
