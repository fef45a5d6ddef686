//! Hands the current thread's async worker to another thread for the time of a call.

use std::cell::Cell;
use std::path::Path;

use tokio::runtime::{Handle, RuntimeFlavor};

thread_local! {
    /// How many ordinary locks this thread holds. Only test builds count them.
    pub(crate) static HELD_LOCKS: Cell<usize> = const { Cell::new(0) };
}

/// Runs work that may block. Nested calls cost nothing more, so it pays to wrap a loop over many files.
///
/// # Panics
/// In test builds, if the thread holds a [`Mutex`](crate::Mutex) or an [`RwLock`](crate::RwLock). Every task that wanted
/// the lock would block its worker.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    debug_assert!(
        HELD_LOCKS.get() == 0 || std::thread::panicking(),
        "a lock is held across a call that can block; release it first, or use an IoMutex"
    );
    in_place_under_lock(work)
}

/// [`in_place`] for the log, whose writer cannot know which locks its callers hold.
pub fn in_place_under_lock<T>(work: impl FnOnce() -> T) -> T {
    let mut work = Some(work);
    let mut result = None;
    hand_off(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

/// Not generic, so that tokio's part is compiled once.
#[inline(never)]
fn hand_off(work: &mut dyn FnMut()) {
    // A runtime with a single thread has no worker to hand off. Only short commands and the simulation use one.
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Runs work that only reads `path`. Statistics read thousands of the kernel's own files, which need no hand-off.
pub(crate) fn read_path<T>(path: &Path, work: fn(&Path) -> T) -> T {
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
