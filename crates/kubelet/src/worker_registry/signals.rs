//! How a worker is woken: a few bits, so that any number of messages takes the room of one.

use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Notify;

/// Why a worker is woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// Something of the pod's changed in the runtime.
    Runtime = 1,
    /// The runtime answers again.
    RuntimeRecovered = 2,
    /// Something that the pod mentions changed.
    ObjectChanged = 4,
    /// A probe has news.
    Probes = 8,
    /// The pod may ask for other resources, or got those that it asked for.
    Allocation = 16,
    /// The node wants it gone.
    Evicted = 32,
}

const ALL: [Signal; 6] = [
    Signal::Runtime,
    Signal::RuntimeRecovered,
    Signal::ObjectChanged,
    Signal::Probes,
    Signal::Allocation,
    Signal::Evicted,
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

    /// Returns when something was raised.
    pub async fn raised(&self) {
        self.notify.notified().await;
    }

    /// What was raised since the last call.
    pub fn take(&self) -> Vec<Signal> {
        let bits = self.bits.swap(0, Ordering::AcqRel);
        ALL.into_iter().filter(|signal| bits & *signal as u8 != 0).collect()
    }
}
