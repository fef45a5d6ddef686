//! What the built-in container runtime needs of Linux and cannot do in safe Rust, and its monitor program.

pub mod device_filter;
pub mod protocol;
pub mod setup;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;

/// `skiff-monitor`, a static executable that is built from `monitor/` together with this crate.
pub static MONITOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/monitor"));

/// Starts a monitor in `directory`, and returns a connection to it. It outlives this process.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
pub fn spawn_monitor(
    program: &Path,
    args: &[OsString],
    directory: &Path,
) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = tokio::process::Command::new(program);
    // OCI runtimes act on variables such as LISTEN_FDS and NOTIFY_SOCKET, and proxy variables may hold passwords.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(args).current_dir(directory).stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
    // tokio reaps the child when it exits.
    command.spawn()?;
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}
