//! Forking a process that has one thread, as creating a user namespace needs.
#![expect(unsafe_code, reason = "neither std nor rustix offers these calls")]

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rustix::process::Pid;

pub(super) fn check(result: impl Into<i64>) -> io::Result<i64> {
    let result = result.into();
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Runs `child` in a copy of this process, which then exits with the code that it returns. Fails if there are other threads.
pub fn fork(child: impl FnOnce() -> i32) -> io::Result<Pid> {
    // SAFETY: this changes nothing, and fails unless the process has a single thread.
    check(unsafe { libc::unshare(libc::CLONE_THREAD) })?;
    // SAFETY: with a single thread, no lock is held and the copy is consistent.
    let pid = check(unsafe { libc::fork() })?;
    match Pid::from_raw(pid as i32) {
        Some(pid) => Ok(pid),
        None => exit_after(child),
    }
}

fn exit_after(last: impl FnOnce() -> i32) -> ! {
    let code = catch_unwind(AssertUnwindSafe(last)).unwrap_or(libc::EXIT_FAILURE);
    // SAFETY: exiting has no precondition.
    unsafe { libc::_exit(code) }
}
