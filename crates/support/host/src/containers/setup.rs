//! The steps of starting a container's process that libcontainer leaves out or keeps private.
#![expect(unsafe_code, reason = "neither std nor rustix offers these calls")]

use std::ffi::{CStr, CString};
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use rustix::process::Pid;

const LAST_SIGNAL: i32 = 64;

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

/// Closes all descriptors except the standard streams and `kept`, runs `last`, and exits with the code that it returns.
/// `last` gets the result of closing.
///
/// Close-on-exec is too late: the kernel resolves a path such as `/proc/self/fd/7/..` before it applies.
///
/// # Safety
///
/// The process must have a single thread, and `last` must neither use nor drop the owner of a descriptor that is closed
/// here: its number may be that of another file by then.
pub unsafe fn finish_without_descriptors(kept: &PipeWriter, last: impl FnOnce(io::Result<()>) -> i32) -> ! {
    let kept = kept.as_raw_fd().cast_unsigned();
    let mut ranges = [3..=kept - 1, kept + 1..=u32::MAX].into_iter().filter(|range| !range.is_empty());
    let closed = ranges.try_for_each(|range| {
        // SAFETY: this function never returns, so only `last` could reach the descriptors' owners, which the caller rules out.
        check(unsafe { libc::syscall(libc::SYS_close_range, *range.start(), *range.end(), 0) }).map(drop)
    });
    exit_after(|| last(closed))
}

/// Restores the default action of all signals. Ignored ones stay ignored across `execve`, and Rust ignores SIGPIPE.
pub fn reset_signals() -> io::Result<()> {
    let default_action = [0_usize; 4];
    for signal in (1..=LAST_SIGNAL).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)) {
        // SAFETY: zeros are the kernel's `struct sigaction` for SIG_DFL. The C library refuses the signals that it reserves.
        check(unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &default_action, 0_usize, 8_usize) })?;
    }
    Ok(())
}

/// Leaves the host's session keyring for a new one, if the kernel has keyrings.
pub fn leave_session_keyring() -> io::Result<()> {
    // SAFETY: a null name requests an anonymous keyring.
    match check(unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0_usize) }) {
        Err(error) if error.raw_os_error() != Some(libc::ENOSYS) => Err(error),
        _ => Ok(()),
    }
}

/// Unlocks a new pseudoterminal, and opens its other side without a path, which a container could redirect.
pub fn open_terminal_peer(master: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: this request reads one integer.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &0_i32) })?;

    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: this request takes flags, and returns a new descriptor.
    unsafe {
        Ok(OwnedFd::from_raw_fd(check(libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags))? as i32))
    }
}

/// Replaces this process. Unlike `std`, it keeps the order of variables and never falls back to a shell.
pub fn execute(program: &CStr, args: &[CString], env: &[CString]) -> io::Error {
    let pointers = |strings: &[CString]| -> Vec<_> {
        strings.iter().map(|string| string.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let args = pointers(args);
    let env = pointers(env);
    // SAFETY: both arrays end with null, and point to strings that outlive the call.
    unsafe { libc::execve(program.as_ptr(), args.as_ptr(), env.as_ptr()) };
    io::Error::last_os_error()
}
