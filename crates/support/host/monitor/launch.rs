//! Runs the OCI runtime, and takes over the process that it starts.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::log::Log;
use crate::options::Options;
use crate::protocol::PID_FILE;
use crate::system;

const CONSOLE_SOCKET: &str = "console.sock";
const MAX_ERROR_BYTES: usize = 4096;
const PID_FILE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A child of the monitor. With a terminal, `stdin` and `stdout` are both its master side.
pub struct Process {
    pub pid: i32,
    pub stdin: Option<File>,
    pub stdout: File,
    pub stderr: File,
    pub log: Option<Log>,
}

/// The first of the `descriptors` is a mount that lasts while it is open, which must be no longer than the start.
#[expect(clippy::disallowed_methods, reason = "starting the OCI runtime is this program's job")]
pub fn start(options: &Options, descriptors: Vec<OwnedFd>) -> io::Result<Process> {
    let [program, arguments @ .., id] = options.command.as_slice() else {
        return Err(io::Error::other("the OCI runtime's command is incomplete"));
    };
    let log = options.log.as_deref().map(Log::open).transpose()?;

    let mut command = match descriptors.first() {
        Some(file) => Command::new(format!("/proc/self/fd/{}", file.as_raw_fd())),
        None => Command::new(program),
    };
    command.args(arguments);
    for descriptor in descriptors.iter().skip(1) {
        system::processes::pass_on(descriptor)?;
        command.arg("--descriptor").arg(descriptor.as_raw_fd().to_string());
    }
    let console = options.terminal.then(|| UnixListener::bind(CONSOLE_SOCKET)).transpose()?;
    if console.is_some() {
        // The real path may be too long for a socket address.
        command.arg("--console-socket").arg(format!("/proc/{}/cwd/{CONSOLE_SOCKET}", std::process::id()));
    }
    command.stdin(if options.stdin { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());

    let spawned = command.arg(id).spawn();
    let mut runtime =
        spawned.map_err(|error| io::Error::other(format!("failed to run {program:?}: {error}")))?;

    let mut stdin = runtime.stdin.take().map(non_blocking).transpose()?;
    let mut stdout = non_blocking(runtime.stdout.take().expect("stdout is piped"))?;
    let stderr = non_blocking(runtime.stderr.take().expect("stderr is piped"))?;

    let pid = if options.foreground { wait_for_pid_file(&runtime)? } else { wait_for_detach(&mut runtime)? };
    let pid = pid.ok_or_else(|| read_error(&stderr))?;

    if let Some(console) = console {
        // The runtime has already sent the terminal. It must not be waited for if it has not.
        console.set_nonblocking(true)?;
        stdout = non_blocking(system::receive_descriptor(&console.accept()?.0)?)?;
        stdin = Some(stdout.try_clone()?);
    }

    if options.starts_separately {
        start_created(program, arguments, id)?;
    }
    Ok(Process { pid, stdin, stdout, stderr, log })
}

/// The monitor does this, so that no container is left created but not started if the runtime dies in between.
#[expect(clippy::disallowed_methods, reason = "starting the OCI runtime is this program's job")]
fn start_created(program: &OsStr, create_arguments: &[OsString], id: &OsStr) -> io::Result<()> {
    let global_flags = create_arguments.iter().take_while(|argument| *argument != "create");
    let mut command = Command::new(program);
    command.args(global_flags).arg("start").arg(id);
    let mut runtime = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;

    let stderr = non_blocking(runtime.stderr.take().expect("stderr is piped"))?;
    if runtime.wait()?.success() { Ok(()) } else { Err(read_error(&stderr)) }
}

/// When the runtime exits, its process becomes a child of the monitor, which is a subreaper.
fn wait_for_detach(runtime: &mut Child) -> io::Result<Option<i32>> {
    if !runtime.wait()?.success() {
        return Ok(None);
    }
    std::fs::read_to_string(PID_FILE)?.trim().parse().map(Some).map_err(io::Error::other)
}

/// A runtime in the foreground stands in for its process.
fn wait_for_pid_file(runtime: &Child) -> io::Result<Option<i32>> {
    let pid = runtime.id().cast_signed();
    let exit = system::open_pidfd(pid)?;
    loop {
        let mut polled = [system::Polled::new(Some(&exit), system::READABLE)];
        system::wait_for(&mut polled, Some(PID_FILE_POLL_INTERVAL))?;
        if std::fs::exists(PID_FILE)? {
            return Ok(Some(pid));
        }
        if polled[0].is_ready() {
            return Ok(None);
        }
    }
}

fn read_error(mut stderr: &File) -> io::Error {
    let mut message = vec![0; MAX_ERROR_BYTES];
    match stderr.read(&mut message) {
        Ok(length) if length > 0 => io::Error::other(String::from_utf8_lossy(&message[..length]).trim()),
        _ => io::Error::other("the OCI runtime failed without a message"),
    }
}

fn non_blocking(descriptor: impl Into<OwnedFd>) -> io::Result<File> {
    let file = File::from(descriptor.into());
    system::set_non_blocking(&file)?;
    Ok(file)
}
