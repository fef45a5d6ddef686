//! Child processes: commands, with a timeout and bounded output, and daemons that outlive Skiff. A program that
//! has started is never run again here.
//!
//! This part also owns their namespaces and users, and the `pause` program. It knows no cgroup and no network.

pub mod build_id;
pub mod confinement;
pub mod heartbeat;
pub mod hidden_arguments;
pub mod machines;
pub mod namespaces;
pub mod nss;
pub mod pause;
pub(crate) mod spawn;
pub mod unprivileged;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use offload::fs::File;
use rustix::process::{Pid, PidfdFlags, Signal};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use self::confinement::Confinement;
use self::spawn::spawn;
use self::unprivileged::User;

/// Holds a secret that containerd, CNI plugins and other children must not inherit.
const JOIN_TOKEN_VARIABLE: &str = "SKIFF_TOKEN";
/// Only a service's main process reports to systemd. etcd, containerd and runc would report in its name.
const NOTIFY_VARIABLE: &str = "NOTIFY_SOCKET";
/// Variables of a login session. They name directories and sockets that end with it, or that a node does not have: runc,
/// for one, fails every exec once `XDG_RUNTIME_DIR` is gone. `TMPDIR` is not among them: a read-only root needs it.
const SESSION_VARIABLES: [&str; 4] = ["DBUS_SESSION_BUS_ADDRESS", "DISPLAY", "WAYLAND_DISPLAY", "XAUTHORITY"];
const SESSION_PREFIXES: [&str; 3] = ["SSH_", "SUDO_", "XDG_"];

/// A failure to run a program.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// Starting it or using its pipes failed.
    #[error("{program}: {source}")]
    Io {
        /// The program.
        program: String,
        /// The cause. The raw identifier keeps `thiserror` from also reporting it as `source()`.
        r#source: io::Error,
    },
    /// It timed out and was killed.
    #[error("{program}: timed out after {limit:?} and was killed")]
    Timeout {
        /// The program.
        program: String,
        /// The timeout.
        limit: Duration,
    },
    /// It exited with a failure.
    #[error("{program}: exit status {status}: {stderr}")]
    Failed {
        /// The program.
        program: String,
        /// Exit code, or 128 plus the signal number.
        status: i32,
        /// Standard error, truncated.
        stderr: String,
    },
}

/// A program to run to completion.
#[derive(Debug, Clone)]
pub struct Command {
    /// Path or name of the program.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Additional environment variables.
    pub env: BTreeMap<OsString, OsString>,
    /// Standard input.
    pub stdin: Vec<u8>,
    /// A pipe that is the standard input in place of `stdin`.
    pub stdin_pipe: Option<Arc<io::PipeReader>>,
    /// It gets this process's standard input and standard error, so that it can prompt the user.
    pub is_interactive: bool,
    /// It is killed after this time.
    pub limit: Duration,
    /// Output beyond this many bytes per stream is discarded.
    pub output_limit: usize,
    /// It runs as this user instead of this process's.
    pub user: Option<User>,
    /// It works on a weaker user's files.
    pub confinement: Option<Confinement>,
}

impl Command {
    /// A command without arguments, limited to 30 seconds and 1 MiB of output.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            args: Vec::new(),
            env: BTreeMap::new(),
            stdin: Vec::new(),
            stdin_pipe: None,
            is_interactive: false,
            limit: Duration::from_secs(30),
            output_limit: 1 << 20,
            user: None,
            confinement: None,
        }
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets standard input.
    #[must_use]
    pub fn stdin(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.stdin = bytes.into();
        self
    }

    /// Sets the timeout.
    #[must_use]
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    fn name(&self) -> String {
        self.program.display().to_string()
    }
}

/// Exit status and output of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// Exit code, or 128 plus the signal number.
    pub status: i32,
    /// Standard output, up to the limit.
    pub stdout: Vec<u8>,
    /// Standard error, up to the limit.
    pub stderr: Vec<u8>,
}

impl Output {
    /// Whether the exit code was zero.
    #[must_use]
    pub fn success(&self) -> bool {
        self.status == 0
    }
}

/// Runs programs. Tests substitute a fake.
#[async_trait]
pub trait Runner: Send + Sync {
    /// Runs `command` to completion, whatever its exit code.
    async fn output(&self, command: &Command) -> Result<Output, ProcessError>;

    /// Runs `command`; a non-zero exit code is an error.
    async fn run(&self, command: &Command) -> Result<Output, ProcessError> {
        let output = self.output(command).await?;
        if output.success() {
            return Ok(output);
        }

        let stderr = String::from_utf8_lossy(&output.stderr).trim().chars().take(2000).collect();
        Err(ProcessError::Failed { program: command.name(), status: output.status, stderr })
    }
}

/// Runs programs on this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinuxRunner;

#[async_trait]
impl Runner for LinuxRunner {
    async fn output(&self, command: &Command) -> Result<Output, ProcessError> {
        let fail = |source| ProcessError::Io { program: command.name(), source };
        match tokio::time::timeout(command.limit, run_to_end(command)).await {
            Ok(result) => result.map_err(fail),
            // Dropping the future killed the child.
            Err(_) => Err(ProcessError::Timeout { program: command.name(), limit: command.limit }),
        }
    }
}

/// Runs `program` on this host; a non-zero exit code is an error.
pub async fn run(program: &str, args: &[&str]) -> Result<Output, ProcessError> {
    LinuxRunner.run(&Command::new(program).args(args.iter().copied())).await
}

async fn run_to_end(command: &Command) -> io::Result<Output> {
    let input = match &command.stdin_pipe {
        Some(pipe) => Stdio::from(pipe.try_clone()?),
        None if command.is_interactive => Stdio::inherit(),
        None => Stdio::piped(),
    };
    let mut process = child_command(command.program.as_ref());
    if let Some(confinement) = &command.confinement {
        confinement.apply(&mut process)?;
    }
    process
        .args(&command.args)
        .envs(&command.env)
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(if command.is_interactive { Stdio::inherit() } else { Stdio::piped() })
        .kill_on_drop(true);
    let _descriptors = command.user.as_ref().map(|user| user.apply(&mut process)).transpose()?;
    let mut child = spawn(&mut process)?;

    let (written, stdout, stderr, status) = tokio::join!(
        write_input(child.stdin.take(), &command.stdin),
        read_bounded(child.stdout.take(), command.output_limit),
        read_bounded(child.stderr.take(), command.output_limit),
        child.wait()
    );
    written?;
    Ok(Output { status: exit_code(status?), stdout: stdout?, stderr: stderr? })
}

async fn write_input(pipe: Option<tokio::process::ChildStdin>, input: &[u8]) -> io::Result<()> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    // A program may exit without reading all its input; its exit code decides.
    match pipe.write_all(input).await {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(()),
    }
}

fn exit_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(-1)
}

/// Reads to the end, so that the writer never blocks, and keeps what fits.
async fn read_bounded(pipe: Option<impl AsyncRead + Unpin>, limit: usize) -> io::Result<Vec<u8>> {
    let Some(mut stream) = pipe else { return Ok(Vec::new()) };

    let mut kept = Vec::new();
    let mut piece = vec![0; 16 << 10];
    loop {
        let read = stream.read(&mut piece).await?;
        if read == 0 {
            return Ok(kept);
        }
        let remaining = limit - kept.len();
        kept.extend_from_slice(&piece[..read.min(remaining)]);
    }
}

/// A command without the variables that are only for this process.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
pub(crate) fn child_command(program: &Path) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(program);
    command
        .env_remove(JOIN_TOKEN_VARIABLE)
        .env_remove(hidden_arguments::VARIABLE)
        .env_remove(NOTIFY_VARIABLE);
    command
}

/// Replaces this process with a program, which keeps its terminal and signals. Returns only on failure.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
pub fn exec(program: &Path, args: &[OsString], env: &[(&str, OsString)]) -> ProcessError {
    use std::os::unix::process::CommandExt;
    offload::log_queue::flush();
    let mut command = std::process::Command::new(program);
    command.env_remove(JOIN_TOKEN_VARIABLE).env_remove(hidden_arguments::VARIABLE);
    let source = command.args(args).envs(env.iter().cloned()).exec();
    ProcessError::Io { program: program.display().to_string(), source }
}

/// Undoes an ignored SIGCHLD, which is inherited. The kernel would discard the exit status of every program that Skiff runs.
#[expect(unsafe_code, reason = "std cannot set the action of a signal")]
pub fn keep_exit_statuses() {
    // SAFETY: the default action runs no code. This fails only for an invalid signal.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
}

/// The names of this process's variables that belong to a login session. Others are passed on, since credential plugins
/// and runtimes may be configured by any.
pub fn session_variables() -> impl Iterator<Item = String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.filter(|name| {
        SESSION_VARIABLES.contains(&name.as_str())
            || SESSION_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    })
}

/// A program that outlives this process: it has its own session, no terminal and no [`session_variables`], and appends its
/// output to a file.
#[derive(Debug, Clone)]
pub struct Daemon {
    program: PathBuf,
    args: Vec<OsString>,
    env: BTreeMap<OsString, OsString>,
    log: PathBuf,
    stdin: Option<Arc<File>>,
    /// Another user, and the path by which that reaches the program.
    user: Option<(User, PathBuf)>,
}

impl Daemon {
    /// A daemon without arguments that writes to `log`.
    pub fn new(program: impl Into<PathBuf>, log: impl Into<PathBuf>) -> Self {
        let (program, log) = (program.into(), log.into());
        Self { program, args: Vec::new(), env: BTreeMap::new(), log, stdin: None, user: None }
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Adds an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.env.insert(name.into(), value.into());
        self
    }

    /// Adds environment variables.
    #[must_use]
    pub fn envs<'a>(self, variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        variables.into_iter().fold(self, |daemon, (name, value)| daemon.env(name, value))
    }

    /// Passes a file as standard input. Locks on the file last as long as the daemon.
    #[must_use]
    pub fn stdin(mut self, file: File) -> Self {
        self.stdin = Some(Arc::new(file));
        self
    }

    /// Runs it as another user, who reaches the program by `path`. Its arguments still begin with the usual path.
    #[must_use]
    pub fn user(mut self, user: User, path: PathBuf) -> Self {
        self.user = Some((user, path));
        self
    }

    /// Opens the log and starts the daemon. It may have exited by the time this returns, as at any later time.
    pub fn spawn(&self) -> Result<Identity, ProcessError> {
        let fail = |path: &Path, source| ProcessError::Io { program: path.display().to_string(), source };
        let log = File::options().create(true).append(true).mode(0o600).open(&self.log);
        let log = log.map_err(|error| fail(&self.log, error))?;
        self.start(&log).map_err(|error| fail(&self.program, error))
    }

    #[expect(unsafe_code, reason = "std offers no session leader")]
    fn start(&self, log: &File) -> io::Result<Identity> {
        let mut command = child_command(self.user.as_ref().map_or(&self.program, |(_, path)| path));
        let _descriptors = self.user.as_ref().map(|(user, _)| user.apply(&mut command)).transpose()?;
        let stdin = match &self.stdin {
            Some(file) => Stdio::from(file.try_clone()?.into_std()),
            None => Stdio::null(),
        };
        for name in session_variables() {
            command.env_remove(name);
        }
        command.arg0(&self.program).args(&self.args).envs(&self.env).stdin(stdin);
        command.stdout(log.try_clone()?.into_std()).stderr(log.try_clone()?.into_std()).current_dir("/");
        // SAFETY: setsid is async-signal-safe and accesses no memory of this process.
        unsafe { command.pre_exec(|| rustix::process::setsid().map(|_| ()).map_err(io::Error::from)) };

        // Dropping the handle neither kills nor leaks: tokio reaps the child when it ends.
        let child = spawn(&mut command)?;
        let pid = child.id().ok_or_else(|| io::Error::other("the process has no ID"))?;

        // Until the handle is dropped, even a child that has exited keeps its entry in /proc.
        let stat = crate::files::read_lossy(format!("/proc/{pid}/stat"))?;
        let stat = parse_stat(&stat).ok_or_else(|| io::Error::other("cannot read the start time"))?;
        Ok(Identity { pid: i32::try_from(pid).map_err(io::Error::other)?, started: stat.started })
    }
}

/// All running processes that are visible in `/proc`.
pub fn all() -> io::Result<Vec<Identity>> {
    let mut found = Vec::new();
    for entry in offload::fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if let Some(process) = Identity::of(pid) {
            found.push(process);
        }
    }
    Ok(found)
}

/// Identifies a process by PID and start time, since PIDs are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The process id.
    pub pid: i32,
    /// Clock ticks from boot to its start.
    pub started: u64,
}

impl Identity {
    /// The process that has `pid` now, unless it has exited.
    #[must_use]
    pub fn of(pid: i32) -> Option<Self> {
        let stat = crate::files::read_lossy(format!("/proc/{pid}/stat")).ok()?;
        let stat = parse_stat(&stat)?;

        // The state is that of the main thread. Ports and locks are held until the other threads have exited too.
        let has_exited = matches!(stat.state, 'Z' | 'X') && stat.threads <= 1;
        if has_exited { None } else { Some(Self { pid, started: stat.started }) }
    }

    /// Whether exactly this process still runs.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        Self::of(self.pid) == Some(*self)
    }

    /// Its executable, if readable.
    #[must_use]
    pub fn program(&self) -> Option<PathBuf> {
        offload::fs::read_link(format!("/proc/{}/exe", self.pid)).ok()
    }

    /// Its arguments, program first.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let bytes = offload::fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        let words = bytes.split(|byte| *byte == 0).filter(|word| !word.is_empty());
        words.map(|word| String::from_utf8_lossy(word).into_owned()).collect()
    }

    /// Whether one of its threads runs, waits for a CPU, or waits for a disk.
    #[must_use]
    pub fn has_busy_thread(&self) -> bool {
        self.has_thread_in_state(&['R', 'D'])
    }

    /// Whether one of its threads waits in the kernel, where no signal reaches it.
    #[must_use]
    pub fn has_blocked_thread(&self) -> bool {
        self.has_thread_in_state(&['D'])
    }

    fn has_thread_in_state(&self, states: &[char]) -> bool {
        offload::in_place(|| {
            let Ok(threads) = offload::fs::read_dir(format!("/proc/{}/task", self.pid)) else { return false };
            threads.flatten().any(|thread| {
                let stat = crate::files::read_lossy(thread.path().join("stat")).unwrap_or_default();
                parse_stat(&stat).is_some_and(|stat| states.contains(&stat.state))
            })
        })
    }

    /// Sends SIGTERM, unless it has exited.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGKILL, unless it has exited.
    pub fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        // The pidfd pins the process before its identity is compared, so a reused PID is never signalled.
        let Some(handle) = self.open_pidfd()? else { return Ok(()) };
        match rustix::process::pidfd_send_signal(&handle, signal) {
            Err(rustix::io::Errno::SRCH) => Ok(()),
            other => other.map_err(io::Error::from),
        }
    }

    fn open_pidfd(&self) -> io::Result<Option<rustix::fd::OwnedFd>> {
        let Some(pid) = Pid::from_raw(self.pid) else { return Ok(None) };
        let handle = match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            // Depending on the kernel, the error is ESRCH, or EINVAL or ENOENT while the process is being reaped.
            Err(_) if !self.is_alive() => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(self.is_alive().then_some(handle))
    }

    /// Waits until it has exited.
    pub async fn exited(&self) -> io::Result<()> {
        let Some(handle) = self.open_pidfd()? else { return Ok(()) };
        // A pidfd becomes readable when the process exits.
        let handle = register_readable(handle)?;
        handle.readable().await.map(|_| ())
    }

    /// Reads an identity from a file that [`Identity`]'s text form was written to.
    #[must_use]
    pub fn read(path: &Path) -> Option<Self> {
        offload::fs::read_to_string(path).ok()?.trim().parse().ok()
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.pid, self.started)
    }
}

pub(crate) fn register_readable(handle: rustix::fd::OwnedFd) -> io::Result<AsyncFd<rustix::fd::OwnedFd>> {
    register_with_interest(handle, tokio::io::Interest::READABLE)
}

#[expect(unsafe_code, reason = "tokio wants the promise that the descriptor stays the same")]
pub(crate) fn register_with_interest(
    handle: rustix::fd::OwnedFd,
    interest: tokio::io::Interest,
) -> io::Result<AsyncFd<rustix::fd::OwnedFd>> {
    // SAFETY: an OwnedFd is open, and the same, for as long as it lives; AsyncFd owns it from here on.
    unsafe { AsyncFd::register_with_interest(handle, interest) }
        .map_err(|error| io::Error::other(error.to_string()))
}

/// A malformed [`Identity`].
#[derive(Debug, thiserror::Error)]
#[error("invalid process identity")]
pub struct ParseIdentityError;

impl FromStr for Identity {
    type Err = ParseIdentityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (pid, started) = text.split_once(' ').ok_or(ParseIdentityError)?;
        let pid = pid.parse().map_err(|_| ParseIdentityError)?;
        let started = started.parse().map_err(|_| ParseIdentityError)?;
        Ok(Self { pid, started })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Stat {
    state: char,
    threads: u32,
    started: u64,
}

/// Parses `/proc/PID/stat`. The name in parentheses may itself hold spaces and parentheses.
fn parse_stat(stat: &str) -> Option<Stat> {
    let mut fields = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let threads = fields.nth(16)?.parse().ok()?;
    let started = fields.nth(1)?.parse().ok()?;
    Some(Stat { state, threads, started })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_and_exit_code_are_returned() {
        let command = Command::new("/bin/sh").args(["-c", "cat; echo no >&2; exit 3"]).stdin("yes");
        let output = LinuxRunner.output(&command).await.expect("sh is there");
        assert_eq!(output, Output { status: 3, stdout: b"yes".to_vec(), stderr: b"no\n".to_vec() });
        let error = LinuxRunner.run(&command).await.expect_err("3 is a failure");
        assert_eq!(error.to_string(), "/bin/sh: exit status 3: no");
    }

    #[tokio::test]
    async fn a_program_past_its_deadline_is_killed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pid_file = dir.path().join("pid");
        let script = format!("echo $$ > {}; exec sleep 600", pid_file.display());
        let command = Command::new("/bin/sh").args(["-c", &script]).timeout(Duration::from_millis(300));
        let error = LinuxRunner.output(&command).await.expect_err("it sleeps longer");
        assert!(matches!(error, ProcessError::Timeout { .. }), "{error}");
        let pid = std::fs::read_to_string(pid_file).expect("it started").trim().parse().expect("a number");
        if let Some(identity) = Identity::of(pid) {
            tokio::time::timeout(Duration::from_secs(10), identity.exited())
                .await
                .expect("killed")
                .expect("seen");
        }
    }

    #[tokio::test]
    async fn output_is_bounded_without_blocking_the_writer() {
        let mut command = Command::new("/bin/sh").args(["-c", "head -c 5000000 /dev/zero"]);
        command.output_limit = 1000;
        let output = LinuxRunner.run(&command).await.expect("it ends");
        assert_eq!(output.stdout.len(), 1000);
    }

    #[tokio::test]
    async fn a_daemon_that_exits_at_once_was_started_all_the_same() {
        // On one CPU the child often runs to its end before its parent continues.
        let mut this_cpu = rustix::thread::CpuSet::new();
        this_cpu.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &this_cpu).expect("an affinity");
        for _ in 0..200 {
            let daemon = Daemon::new("true", "/dev/null").spawn().expect("it starts");
            daemon.exited().await.expect("its exit is seen");
        }
    }

    #[tokio::test]
    async fn a_process_has_exited_only_when_its_last_thread_has() {
        let script = "import ctypes, threading, time\n\
                      threading.Thread(target=time.sleep, args=[60]).start()\n\
                      ctypes.CDLL(None).pthread_exit(None)";
        let daemon = Daemon::new("python3", "/dev/null").args(["-c", script]).spawn().expect("it starts");
        let stat = format!("/proc/{}/stat", daemon.pid);
        while !std::fs::read_to_string(&stat).expect("it exists").contains(") Z ") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(daemon.is_alive());

        daemon.kill().expect("it is ours");
        daemon.exited().await.expect("its exit is seen");
        assert!(!daemon.is_alive());
    }

    #[test]
    fn a_process_is_more_than_its_pid() {
        let own = Identity::of(i32::try_from(std::process::id()).expect("pids fit")).expect("we run");
        assert!(own.is_alive());
        let other = Identity { started: own.started + 1, ..own };
        assert!(!other.is_alive());
        assert_eq!(own.to_string().parse::<Identity>().expect("round trip"), own);
    }

    #[test]
    fn names_with_parentheses_do_not_confuse() {
        let stat = "7 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20 21";
        assert_eq!(parse_stat(stat), Some(Stat { state: 'S', threads: 17, started: 4711 }));
    }
}
