//! Tells `main` of the panic of a task or thread that the process cannot do without.

use tokio::sync::Notify;

static FATAL_PANIC: Notify = Notify::const_new();

/// Makes a panic fatal if it unwinds the scope that holds this value.
pub struct PanicIsFatal;

impl Drop for PanicIsFatal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            FATAL_PANIC.notify_one();
        }
    }
}

/// Waits for a fatal panic. The one caller then ends the process, so that its supervisor starts a new one.
pub async fn fatal_panic() {
    FATAL_PANIC.notified().await;
}
