//! What the built-in container runtime needs of Linux and cannot do in safe Rust, and its monitor program.
//!
//! It knows no cgroup, no network and no CRI message.

mod architecture;
pub mod device_filter;
pub mod installed;
pub mod overlay;
pub mod plan;
pub mod protocol;
pub mod seccomp;
pub mod setup;

use std::ffi::OsString;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

use crate::process::spawn::spawn;

// The monitor is built without libraries. Every build for an architecture checks its numbers.
const _: () = {
    assert!(architecture::SYS_KEYCTL == libc::SYS_keyctl);
    assert!(architecture::SYS_RT_SIGACTION == libc::SYS_rt_sigaction);
    assert!(architecture::SYS_SECCOMP == libc::SYS_seccomp);
    assert!(architecture::O_DIRECTORY == libc::O_DIRECTORY);
    assert!(architecture::O_NOFOLLOW == libc::O_NOFOLLOW);
};

/// `skiff-monitor`, a static executable that is built from `monitor/` together with this crate.
pub fn monitor_program() -> std::io::Result<Vec<u8>> {
    static COMPRESSED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/monitor.z"));

    let mut program = Vec::new();
    std::io::copy(&mut flate2::read::DeflateDecoder::new(COMPRESSED), &mut program)?;
    Ok(program)
}

/// Starts a monitor in `directory`, and returns a connection to it. It outlives this process.
///
/// The monitor runs the first of the `descriptors` as the OCI runtime, and passes the others to it, even if this process dies first.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
pub fn spawn_monitor(
    program: &Path,
    args: &[OsString],
    directory: &Path,
    descriptors: &[OwnedFd],
) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = tokio::process::Command::new(program);
    for descriptor in descriptors {
        send_descriptor(&ours, descriptor.as_fd())?;
        command.arg("--receive-descriptor");
    }

    // OCI runtimes act on variables such as LISTEN_FDS and NOTIFY_SOCKET, and proxy variables may hold passwords.
    command.env_clear();
    if let Some(path) = std::env::var_os("PATH") {
        command.env("PATH", path);
    }
    // With `current_dir`, a static binary would fork this whole process instead of using `posix_spawn`.
    command.arg("--directory").arg(directory);
    command.args(args).stdin(OwnedFd::from(theirs)).stdout(Stdio::null());

    // tokio reaps the child when it exits.
    spawn(&mut command)?;
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}

/// Starts a process that does nothing, for a new systemd scope. Returns its PID and its standard input, with which it ends.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
pub fn spawn_scope_holder(program: &Path) -> io::Result<(u32, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = tokio::process::Command::new(program);
    command.arg(plan::HOLD_SCOPE).env_clear().stdin(OwnedFd::from(theirs)).stdout(Stdio::null());

    let pid = spawn(&mut command)?.id().expect("nobody has waited for it");
    Ok((pid, ours))
}

fn send_descriptor(socket: &UnixStream, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let descriptors = [descriptor];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));

    // A descriptor travels only with data.
    rustix::net::sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}
