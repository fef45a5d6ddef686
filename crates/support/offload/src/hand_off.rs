//! Runs a call away from the current thread's async worker.
//!
//! tokio's `block_in_place` moves the worker to another thread. If every call did that, long-lived data would end up in the heaps
//! of dozens of threads, which doubles an agent's memory. So a worker gives the call to a helper thread, and moves only if that is slow.

use std::cell::Cell;
use std::convert::Infallible;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rayon_core::{ThreadPool, ThreadPoolBuilder};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

/// How long a worker waits for its helper in all, until [`renew_wait_budget`] is called again.
const MAX_WAIT: Duration = Duration::from_millis(100);

thread_local! {
    /// How many ordinary locks this thread holds. Only test builds count them.
    pub(crate) static HELD_LOCKS: Cell<usize> = const { Cell::new(0) };
    /// What is left of [`MAX_WAIT`]. Zero on threads that are not known to be workers.
    static WAIT_LEFT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Started by the first call that needs it.
    static HELPER: Cell<Option<ThreadPool>> = const { Cell::new(None) };
}

/// For a runtime's workers to call between tasks. In a runtime without it, every call moves the worker.
pub fn renew_wait_budget() {
    WAIT_LEFT.set(MAX_WAIT);
}

/// Lets this thread's helper exit, without waiting for it. The next call starts another.
pub fn stop_helper() {
    HELPER.set(None);
}

/// Runs work that may block. Nested calls cost nothing more, so it pays to wrap a loop over many files.
///
/// # Panics
/// In test builds, if the thread holds a [`Mutex`](crate::Mutex) or an [`RwLock`](crate::RwLock). Every task that wanted
/// the lock would block its worker.
pub fn in_place<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    debug_assert!(
        HELD_LOCKS.get() == 0 || std::thread::panicking(),
        "a lock is held across a call that can block; release it first, or use an IoMutex"
    );

    let mut work = Some(work);
    let mut result = None;
    run_away_from_worker(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

/// Not generic, so that it is compiled once.
#[inline(never)]
fn run_away_from_worker(work: &mut (dyn FnMut() + Send)) {
    if let Some(runtime) = runtime_with_workers()
        && !WAIT_LEFT.get().is_zero()
        && let Some(helper) = HELPER.take().or_else(start_helper)
    {
        run_on_helper(&helper, &runtime, work);
        HELPER.set(Some(helper));
    } else {
        hand_off(work);
    }
}

/// Without one, as when the process may have no more threads, the worker moves.
fn start_helper() -> Option<ThreadPool> {
    ThreadPoolBuilder::new().num_threads(1).thread_name(|_| "offload".to_owned()).build().ok()
}

fn run_on_helper(helper: &ThreadPool, runtime: &Handle, work: &mut (dyn FnMut() + Send)) {
    let (running, finished) = mpsc::sync_channel::<Infallible>(0);
    helper.in_place_scope(|scope| {
        scope.spawn(move |_| {
            let _running = running;
            // Starting a program registers it with the runtime.
            let _entered = runtime.enter();
            work();
        });

        let began = Instant::now();
        let Err(outcome) = finished.recv_timeout(WAIT_LEFT.get());
        WAIT_LEFT.set(WAIT_LEFT.get().saturating_sub(began.elapsed()));
        if outcome == RecvTimeoutError::Timeout {
            hand_off(&mut || {
                let Err(_) = finished.recv();
            });
        }
    });
}

/// Runs `work` on this thread, after moving its worker, if it has one, to another.
#[inline(never)]
pub(crate) fn hand_off(work: &mut dyn FnMut()) {
    if runtime_with_workers().is_some() { tokio::task::block_in_place(work) } else { work() }
}

/// A runtime with a single thread has no worker that could move. Only short commands and the simulation use one.
fn runtime_with_workers() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs work that only reads `path`. Statistics read thousands of the kernel's own files, which need no hand-off.
pub(crate) fn read_path<T: Send>(path: &Path, work: fn(&Path) -> T) -> T {
    if is_in_kernel_memory(path) { work(path) } else { in_place(|| work(path)) }
}

pub(crate) fn is_in_kernel_memory(path: &Path) -> bool {
    /// These lead to other file systems, or into the memory of a process that may be waiting for one.
    const EXITS_FROM_PROC: [&str; 6] = ["cmdline", "cwd", "environ", "exe", "fd", "root"];

    if path.starts_with("/proc") {
        return !path.iter().any(|part| EXITS_FROM_PROC.iter().any(|exit| part == *exit));
    }
    path.starts_with("/sys")
}
