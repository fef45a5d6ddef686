//! The faults that the contract suite injects into a simulated cloud.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

/// Why a cloud refuses requests. A simulated cloud renders each as the real one does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Wrong or expired credentials. Applies to every request.
    Credentials,
    /// A missing permission. Applies to writes.
    Permission,
    /// An exhausted quota. Applies to writes.
    Quota,
}

#[derive(Default)]
struct State {
    refusal: Option<Refusal>,
    writes: usize,
    /// The number of the write whose response the client does not live to see.
    crash_at: Option<usize>,
}

/// Decides what happens to each API request. Token and metadata requests do not pass through it.
#[derive(Default)]
pub struct Faults {
    state: Mutex<State>,
    crashed: Notify,
}

impl Faults {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Serves one request: with `refuse` and no effect, or with `handle`.
    pub async fn serve<R>(
        &self,
        is_write: bool,
        refuse: impl FnOnce(Refusal) -> R,
        handle: impl Future<Output = R>,
    ) -> R {
        let refusal = self.state().refusal.filter(|refusal| is_write || *refusal == Refusal::Credentials);
        if let Some(refusal) = refusal {
            return refuse(refusal);
        }
        let response = handle.await;
        if is_write && self.count_write() {
            self.crashed.notify_one();
            return std::future::pending().await;
        }
        response
    }

    /// Returns whether the client crashes at this write.
    fn count_write(&self) -> bool {
        let mut state = self.state();
        state.writes += 1;
        state.crash_at == Some(state.writes)
    }

    /// The number of writes that were executed.
    pub fn writes(&self) -> usize {
        self.state().writes
    }

    /// Sets the refusal of all further requests.
    pub fn refuse(&self, refusal: Option<Refusal>) {
        self.state().refusal = refusal;
    }

    /// Runs `work`, and drops it when the cloud has executed `writes` of its writes. Returns whether that happened.
    pub async fn crash_after(&self, writes: usize, work: impl Future) -> bool {
        let crash_at = self.writes() + writes;
        self.state().crash_at = Some(crash_at);
        let crashed = tokio::select! {
            () = self.crashed.notified() => true,
            _ = work => false,
        };
        self.state().crash_at = None;
        crashed
    }
}
