//! Tells `main` of the panic of a task or thread that the process cannot do without.

use std::cell::RefCell;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

static FATAL_PANIC: Notify = Notify::const_new();

thread_local! {
    /// Set by [`contain_panics`].
    static CONTAINED_PANIC: RefCell<Option<CancellationToken>> = const { RefCell::new(None) };
}

/// Makes a panic fatal if it unwinds the scope that holds this value.
pub struct PanicIsFatal;

impl Drop for PanicIsFatal {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        CONTAINED_PANIC.with_borrow(|contained| match contained {
            Some(panicked) => panicked.cancel(),
            None => FATAL_PANIC.notify_one(),
        });
    }
}

/// Runs `work`, whose tasks the process can do without. A panic of one on this thread only cancels the token that `work` gets.
pub fn contain_panics<T>(work: impl FnOnce(&CancellationToken) -> T) -> T {
    struct Restore(Option<CancellationToken>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CONTAINED_PANIC.set(self.0.take());
        }
    }

    let panicked = CancellationToken::new();
    let _restore = Restore(CONTAINED_PANIC.replace(Some(panicked.clone())));
    work(&panicked)
}

/// Waits for a fatal panic. The one caller then ends the process, so that its supervisor starts a new one.
pub async fn fatal_panic() {
    FATAL_PANIC.notified().await;
}
