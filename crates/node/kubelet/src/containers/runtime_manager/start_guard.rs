//! Keeps a container start from being aborted inside CreateContainer or StartContainer. The runtime would go on with the
//! call, and leave a container that cannot be removed yet, that is untracked, or that failed with "context canceled".

use std::sync::Arc;

use offload::Mutex;

#[derive(Default)]
struct State {
    in_runtime: bool,
    cancelled: bool,
}

/// Shared by a worker and the task that starts one container.
#[derive(Clone, Default)]
pub(crate) struct StartGuard(Arc<Mutex<State>>);

impl StartGuard {
    /// Cancels the start. Returns whether its task may be aborted; if not, the task returns after its current call.
    pub fn cancel(&self) -> bool {
        let mut state = self.0.lock();
        // A task that survived an earlier cancellation is about to report its result.
        let was_cancelled = std::mem::replace(&mut state.cancelled, true);
        !state.in_runtime && !was_cancelled
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.lock().cancelled
    }

    /// Runs a runtime call to its end, unless the start is cancelled already. A cancellation during the call must not hide
    /// its result: a runtime may announce the container's exit, and so finish the pod, before it responds.
    pub async fn protect<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        if !self.set_in_runtime(true) {
            return None;
        }
        let result = call.await;
        self.set_in_runtime(false);
        Some(result)
    }

    /// Returns whether the start continues.
    fn set_in_runtime(&self, in_runtime: bool) -> bool {
        let mut state = self.0.lock();
        state.in_runtime = in_runtime;
        !state.cancelled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_start_that_is_cancelled_in_the_runtime_keeps_its_result_and_is_never_aborted() {
        let guard = StartGuard::default();
        assert_eq!(guard.protect(async { guard.cancel() }).await, Some(false));
        assert!(!guard.cancel());
        assert_eq!(guard.protect(async {}).await, None);
    }
}
