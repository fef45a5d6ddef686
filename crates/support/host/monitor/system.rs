//! The system calls that `std` lacks. Except for those in `architecture`, their constants and layouts are the same on x86-64 and
//! arm64. The submodules are the launcher's.
#![expect(unsafe_code, reason = "the monitor is built without libraries")]

#[path = "../src/containers/architecture.rs"]
mod architecture;
pub mod files;
pub mod mounts;
pub mod privileges;
pub mod processes;

use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

pub const READABLE: i16 = 1;
pub const WRITABLE: i16 = 4;
pub const HUNG_UP: i16 = 16;
pub const SIGKILL: i32 = 9;
pub const SIGNAL_RECORD_BYTES: usize = 128;

const SIGCHLD: u32 = 17;
const SIG_BLOCK: i32 = 0;
const WNOHANG: i32 = 1;
const PR_SET_CHILD_SUBREAPER: i32 = 36;
const TIOCSWINSZ: u64 = 0x5414;
const FIONBIO: u64 = 0x5421;
const SYS_PIDFD_OPEN: i64 = 434;
const SOL_SOCKET: i32 = 1;
const SCM_RIGHTS: i32 = 1;
const MSG_CMSG_CLOEXEC: i32 = 0x4000_0000;

type SignalSet = [u64; 16];

/// `struct pollfd`.
#[repr(C)]
pub struct Polled {
    descriptor: i32,
    events: i16,
    ready: i16,
}

/// `struct msghdr`.
#[repr(C)]
struct MessageHeader<'a, 'b> {
    name: usize,
    name_length: u32,
    vector: &'a mut IoSliceMut<'b>,
    vector_length: usize,
    control: &'a mut DescriptorMessage,
    control_length: usize,
    flags: i32,
}

/// `struct cmsghdr` with one descriptor.
#[repr(C)]
#[derive(Default)]
struct DescriptorMessage {
    length: usize,
    level: i32,
    kind: i32,
    descriptor: i32,
}

unsafe extern "C" {
    safe fn setsid() -> i32;
    safe fn kill(pid: i32, signal: i32) -> i32;
    safe fn waitpid(pid: i32, status: &mut i32, options: i32) -> i32;
    safe fn sigprocmask(how: i32, set: &SignalSet, old: Option<&mut SignalSet>) -> i32;
    safe fn signalfd(descriptor: i32, set: &SignalSet, flags: i32) -> i32;
    fn prctl(option: i32, ...) -> i32;
    fn ioctl(descriptor: i32, request: u64, ...) -> i32;
    fn syscall(number: i64, ...) -> i64;
    fn poll(descriptors: *mut Polled, count: usize, milliseconds: i32) -> i32;
    fn sendmsg(socket: i32, message: &MessageHeader<'_, '_>, flags: i32) -> isize;
    fn recvmsg(socket: i32, message: &mut MessageHeader<'_, '_>, flags: i32) -> isize;
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

impl<'a, 'b> MessageHeader<'a, 'b> {
    fn new(vector: &'a mut IoSliceMut<'b>, control: &'a mut DescriptorMessage) -> Self {
        let control_length = size_of::<DescriptorMessage>();
        Self { name: 0, name_length: 0, vector, vector_length: 1, control, control_length, flags: 0 }
    }
}

impl Polled {
    /// Without a descriptor or events, the entry is never ready.
    pub fn new(descriptor: Option<&impl AsRawFd>, events: i16) -> Self {
        let descriptor = descriptor.filter(|_| events != 0).map_or(-1, AsRawFd::as_raw_fd);
        Self { descriptor, events, ready: 0 }
    }

    pub fn is_ready(&self) -> bool {
        self.ready != 0
    }

    pub fn is_readable(&self) -> bool {
        self.ready & !WRITABLE != 0
    }

    pub fn has_hung_up(&self) -> bool {
        self.ready & HUNG_UP != 0
    }
}

pub fn wait_for(polled: &mut [Polled], timeout: Option<Duration>) -> io::Result<()> {
    let milliseconds = timeout.map_or(-1, |timeout| i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX));
    // SAFETY: the pointer and the count describe the slice.
    match check(unsafe { poll(polled.as_mut_ptr(), polled.len(), milliseconds) }) {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        _ => Ok(()),
    }
}

/// For options whose only argument is an integer.
fn set_option(option: i32, value: u64) -> io::Result<()> {
    // SAFETY: such an option reads no memory.
    check(unsafe { prctl(option, value, 0_u64, 0_u64, 0_u64) }).map(drop)
}

pub fn become_session_leader() -> io::Result<()> {
    check(setsid()).map(drop)
}

pub fn become_subreaper() -> io::Result<()> {
    set_option(PR_SET_CHILD_SUBREAPER, 1)
}

/// Blocks all signals, so that `pkill skiff` does not end a container's logging. Returns a file that reports SIGCHLD.
pub fn block_signals() -> io::Result<File> {
    check(sigprocmask(SIG_BLOCK, &[u64::MAX; 16], None))?;

    let mut child_exited = SignalSet::default();
    child_exited[0] = 1 << (SIGCHLD - 1);
    let descriptor = check(signalfd(-1, &child_exited, 0))?;
    // SAFETY: the descriptor is new.
    Ok(unsafe { File::from_raw_fd(descriptor) })
}

/// The PID and exit code of a child that has exited.
pub fn reap_child() -> Option<(i32, i32)> {
    let mut status = 0;
    let pid = waitpid(-1, &mut status, WNOHANG);
    let status = ExitStatus::from_raw(status);
    let code = status.code().or(status.signal().map(|signal| 128 + signal))?;
    (pid > 0).then_some((pid, code))
}

pub fn send_signal(pid: i32, signal: i32) -> io::Result<()> {
    check(kill(pid, signal)).map(drop)
}

pub fn open_pidfd(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes two integers, and returns a new descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(check(syscall(SYS_PIDFD_OPEN, i64::from(pid), 0_i64) as i32)?)) }
}

pub fn set_non_blocking(file: &File) -> io::Result<()> {
    // SAFETY: this request reads one integer.
    check(unsafe { ioctl(file.as_raw_fd(), FIONBIO, &1_i32) }).map(drop)
}

pub fn resize_terminal(terminal: &File, width: u16, height: u16) -> io::Result<()> {
    // SAFETY: this request reads a `struct winsize`, which is four 16-bit numbers.
    check(unsafe { ioctl(terminal.as_raw_fd(), TIOCSWINSZ, &[height, width, 0, 0]) }).map(drop)
}

pub fn send_descriptor(socket: &UnixStream, file: &File) -> io::Result<()> {
    let length = std::mem::offset_of!(DescriptorMessage, descriptor) + size_of::<i32>();
    let mut control =
        DescriptorMessage { length, level: SOL_SOCKET, kind: SCM_RIGHTS, descriptor: file.as_raw_fd() };
    // A descriptor travels only with data.
    let mut text = [0];
    let mut vector = IoSliceMut::new(&mut text);
    let header = MessageHeader::new(&mut vector, &mut control);
    // SAFETY: the header's lengths are those of the buffers that it refers to.
    check(unsafe { sendmsg(socket.as_raw_fd(), &header, 0) } as i32).map(drop)
}

pub fn receive_descriptor(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut text = [0; 64];
    let mut vector = IoSliceMut::new(&mut text);
    let mut control = DescriptorMessage::default();
    let mut header = MessageHeader::new(&mut vector, &mut control);

    // SAFETY: the header's lengths are those of the buffers that it refers to.
    check(unsafe { recvmsg(socket.as_raw_fd(), &mut header, MSG_CMSG_CLOEXEC) } as i32)?;
    if control.level != SOL_SOCKET || control.kind != SCM_RIGHTS {
        return Err(io::Error::other("the runtime sent no descriptor"));
    }

    // SAFETY: the kernel has just installed this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(control.descriptor) })
}

/// Writes as much of `pending` as is possible without blocking, and removes that from it.
pub fn write_available(mut destination: impl Write, pending: &mut Vec<u8>) -> io::Result<()> {
    if pending.is_empty() {
        return Ok(());
    }

    let written = match destination.write(pending) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
        other => other?,
    };
    pending.drain(..written);
    Ok(())
}

/// Nanoseconds since the epoch.
#[expect(clippy::disallowed_methods, reason = "the monitor is never simulated")]
pub fn now() -> i64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(1, |since| since.as_nanos() as i64)
}

#[expect(clippy::disallowed_methods, reason = "the monitor is never simulated")]
pub fn instant() -> Instant {
    Instant::now()
}

/// Writes to the runtime's log. `eprintln!` would abort on a full disk, where there is nowhere left to report to.
pub fn report(what: &str, error: &io::Error) {
    let directory = std::env::current_dir().unwrap_or_default();
    let line = format!("skiff-monitor in {directory:?}: {what}: {error}\n");
    drop(io::stderr().write_all(line.as_bytes()));
}
