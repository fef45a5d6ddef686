//! Forking, and executing a command without anything that this program has inherited or opened.

use std::ffi::{CStr, CString, c_char};
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};

use super::architecture::SYS_RT_SIGACTION;
use super::{SIGKILL, check, ioctl, set_option, syscall, waitpid};

const SIGSTOP: i32 = 19;
const LAST_SIGNAL: i32 = 64;
const ECHILD: i32 = 10;
const PR_SET_THP_DISABLE: i32 = 41;
const SYS_CLOSE_RANGE: i64 = 436;
const FIONCLEX: u64 = 0x5450;
const FIOCLEX: u64 = 0x5451;

unsafe extern "C" {
    pub safe fn umask(mask: u32) -> u32;
    safe fn _exit(code: i32) -> !;
    #[link_name = "fork"]
    fn c_fork() -> i32;
    fn execve(program: *const c_char, args: *const *const c_char, env: *const *const c_char) -> i32;
}

/// Runs `child` in a copy of this process, which then exits with the code that it returns.
pub fn fork(child: impl FnOnce() -> i32) -> io::Result<i32> {
    // SAFETY: this program starts no thread, so no lock is held and the copy is consistent.
    match check(unsafe { c_fork() })? {
        0 => _exit(child()),
        pid => Ok(pid),
    }
}

pub fn wait_for_child(pid: i32) -> io::Result<()> {
    check(waitpid(pid, &mut 0, 0)).map(drop)
}

/// Returns at once if there is none.
pub fn wait_for_any_child() -> io::Result<()> {
    match wait_for_child(-1) {
        Err(error) if error.raw_os_error() == Some(ECHILD) => Ok(()),
        waited => waited,
    }
}

pub fn allow_transparent_huge_pages() -> io::Result<()> {
    set_option(PR_SET_THP_DISABLE, 0)
}

/// Restores the default action of all signals. Ignored ones stay ignored across `execve`, and Rust ignores SIGPIPE.
pub fn reset_signals() -> io::Result<()> {
    let default_action = [0_usize; 4];
    for signal in (1..=LAST_SIGNAL).filter(|signal| ![SIGKILL, SIGSTOP].contains(signal)) {
        // SAFETY: zeros are the kernel's `struct sigaction` for SIG_DFL. The C library refuses the signals that it reserves.
        check(
            unsafe { syscall(SYS_RT_SIGACTION, i64::from(signal), &default_action, 0_usize, 8_usize) } as i32
        )?;
    }
    Ok(())
}

/// Keeps a descriptor open in the programs that this one starts.
pub fn pass_on(descriptor: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: this request has no argument.
    check(unsafe { ioctl(descriptor.as_raw_fd(), FIONCLEX) }).map(drop)
}

/// Takes a descriptor that the parent has passed on, and passes it no further.
///
/// # Safety
///
/// Nothing else in this process may own it.
pub unsafe fn take_inherited(descriptor: RawFd) -> io::Result<File> {
    // SAFETY: this request has no argument, and fails unless the descriptor is open.
    unsafe {
        check(ioctl(descriptor, FIOCLEX))?;
        Ok(File::from_raw_fd(descriptor))
    }
}

/// Closes all descriptors except the standard streams and `kept`, runs `last`, and exits with the code that it returns.
/// `last` gets the result of closing.
///
/// Close-on-exec is too late: the kernel resolves a path such as `/proc/self/fd/7/..` before it applies.
///
/// # Safety
///
/// `last` must neither use nor drop the owner of a descriptor that is closed here: its number may be that of another file by then.
pub unsafe fn finish_without_descriptors(kept: &PipeWriter, last: impl FnOnce(io::Result<()>) -> i32) -> ! {
    let kept = u64::from(kept.as_raw_fd().cast_unsigned());
    let mut ranges = [3..=kept - 1, kept + 1..=u32::MAX.into()].into_iter().filter(|range| !range.is_empty());
    let closed = ranges.try_for_each(|range| {
        // SAFETY: this function never returns, so only `last` could reach the descriptors' owners, which the caller rules out.
        check(unsafe { syscall(SYS_CLOSE_RANGE, *range.start(), *range.end(), 0_u64) } as i32).map(drop)
    });
    _exit(last(closed))
}

/// Replaces this process. Unlike `std`, it keeps the order of variables and never falls back to a shell.
pub fn execute(program: &CStr, args: &[CString], env: &[CString]) -> io::Error {
    let pointers = |strings: &[CString]| -> Vec<_> {
        strings.iter().map(|string| string.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let args = pointers(args);
    let env = pointers(env);
    // SAFETY: both arrays end with null, and point to strings that outlive the call.
    unsafe { execve(program.as_ptr(), args.as_ptr(), env.as_ptr()) };
    io::Error::last_os_error()
}
