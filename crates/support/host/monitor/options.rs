//! The monitor's command line: `ROLE [FLAG...] -- OCI-RUNTIME ARGUMENT... ID`.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

/// What the monitored process is.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// It has a log, a status file and a socket.
    #[default]
    Container,
    /// It has no output or exit code, so the monitor exits once it has started.
    Sandbox,
    /// Its streams belong to the runtime's connection. It is killed when that closes, as on containerd.
    Exec,
    /// Like `Exec`, but its process group is killed with it.
    ExecSync,
}

impl Role {
    pub fn is_exec(self) -> bool {
        matches!(self, Self::Exec | Self::ExecSync)
    }
}

#[derive(Default)]
pub struct Options {
    pub role: Role,
    /// That of the monitored process.
    pub directory: PathBuf,
    pub log: Option<PathBuf>,
    /// The cgroup file that counts OOM kills.
    pub oom_events: Option<PathBuf>,
    pub stdin: bool,
    pub terminal: bool,
    /// The OCI runtime keeps running, and exits with the code of the process.
    pub foreground: bool,
    /// The command only creates the process. Its words before `create` are then run again with `start`.
    pub starts_separately: bool,
    /// How many the runtime sends first. The first is the OCI runtime's program, which inherits the others.
    pub descriptors: usize,
    /// The container's root, which is kept open until its exit is reported.
    pub root: Option<PathBuf>,
    pub command: Vec<OsString>,
}

impl Options {
    pub fn parse(mut arguments: impl Iterator<Item = OsString>) -> io::Result<Self> {
        let mut options = Self::default();
        while let Some(argument) = arguments.next() {
            match argument.to_str() {
                Some("container") => options.role = Role::Container,
                Some("sandbox") => options.role = Role::Sandbox,
                Some("exec") => options.role = Role::Exec,
                Some("exec-sync") => options.role = Role::ExecSync,
                Some("--directory") => options.directory = arguments.next().unwrap_or_default().into(),
                Some("--log") => options.log = arguments.next().map(PathBuf::from),
                Some("--oom-events") => options.oom_events = arguments.next().map(PathBuf::from),
                Some("--stdin") => options.stdin = true,
                Some("--terminal") => options.terminal = true,
                Some("--foreground") => options.foreground = true,
                Some("--start-separately") => options.starts_separately = true,
                Some("--receive-descriptor") => options.descriptors += 1,
                Some("--root") => options.root = arguments.next().map(PathBuf::from),
                Some("--") => {
                    options.command = arguments.collect();
                    return Ok(options);
                }
                _ => return Err(io::Error::other(format!("unknown argument {argument:?}"))),
            }
        }
        Err(io::Error::other("this program is started by `skiff runtime`"))
    }
}
