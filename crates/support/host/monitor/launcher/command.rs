//! Finds a process's program and its home directory in the container. The errors are runc's, which users search for and
//! `skiff why` recognises.

use std::ffi::CString;
use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::error::ensure;
use crate::plan::Process;
use crate::system::files::{self, O_NONBLOCK, O_RDONLY, RESOLVE_NO_MAGICLINKS, c_string};
use crate::system::processes;

const MAX_PASSWD_BYTES: u64 = 10 << 20;

pub struct Command {
    program: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl Command {
    pub fn find(process: &Process, env: Vec<CString>) -> io::Result<Self> {
        let name = process.args.first().ok_or_else(|| io::Error::other("no command specified"))?;
        let program = c_string(find_program(name, &process.env)?)?;
        let args: io::Result<_> = process.args.iter().map(c_string).collect();
        Ok(Self {
            program,
            args: args.map_err(|_| io::Error::other("an argument contains a NUL byte"))?,
            env,
        })
    }

    /// Returns only if that fails, with the reason.
    pub fn execute(&self) -> String {
        let error = processes::execute(&self.program, &self.args, &self.env);
        format!("exec {}: {}", self.program.to_string_lossy(), describe(&error))
    }
}

/// The process's variables, which always include `HOME`.
pub fn environment(process: &Process) -> io::Result<Vec<CString>> {
    let given = process.env.iter().filter(|variable| *variable != "HOME=");
    let mut variables: Vec<Vec<u8>> = given.map(|variable| variable.as_bytes().to_vec()).collect();
    if !variables.iter().any(|variable| variable.starts_with(b"HOME=")) {
        let home = home_directory(process.uid);
        variables.push([b"HOME=", home.as_deref().unwrap_or(b"/")].concat());
    }

    let env: Result<_, _> = variables.into_iter().map(CString::new).collect();
    env.map_err(|_| io::Error::other("an environment variable contains a NUL byte"))
}

/// An error as Go prints it.
fn describe(error: &io::Error) -> String {
    let message = error.to_string().to_ascii_lowercase();
    message.split(" (os error").next().unwrap_or_default().to_owned()
}

/// By the mode alone: `access` ignores the capabilities of users other than root, and `execve` checks again anyway.
fn is_executable(file: &Metadata) -> bool {
    file.is_file() && file.permissions().mode() & 0o111 != 0
}

fn find_program(name: &str, env: &[String]) -> io::Result<PathBuf> {
    if name.contains('/') {
        let file = std::fs::metadata(name).map_err(|error| {
            io::Error::other(format!("exec: {name:?}: stat {name}: {}", describe(&error)))
        })?;
        ensure(!file.is_dir(), format_args!("exec: {name:?}: is a directory: permission denied"))?;
        ensure(is_executable(&file), format_args!("exec: {name:?}: permission denied"))?;
        return Ok(name.into());
    }

    let path = env.iter().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or_default();
    let mut found = None;
    for candidate in path.split(':').map(|directory| Path::new(directory).join(name)) {
        if !std::fs::metadata(&candidate).is_ok_and(|file| is_executable(&file)) {
            continue;
        }
        // One that this user may not run, or that is on a `noexec` mount, must not hide a later one.
        if files::check_executable(&candidate).is_ok() {
            return Ok(candidate);
        }
        found.get_or_insert(candidate);
    }
    found.ok_or_else(|| io::Error::other(format!("exec: {name:?}: executable file not found in $PATH")))
}

/// From the container's /etc/passwd, which may be a volume, or missing.
fn home_directory(uid: u32) -> Option<Vec<u8>> {
    let flags = O_RDONLY | O_NONBLOCK | files::O_NOCTTY;
    let file = files::open(None, Path::new("/etc/passwd"), flags, RESOLVE_NO_MAGICLINKS).ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_PASSWD_BYTES).read_to_end(&mut bytes).ok()?;

    let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    for line in lines.filter(|line| !line.starts_with(b"#")) {
        let fields: Vec<_> = line.split(|byte| *byte == b':').collect();
        if let [_name, _password, id, _gid, _comment, home, ..] = fields[..]
            && str::from_utf8(id).is_ok_and(|id| id.parse() == Ok(uid))
        {
            return Some(home.to_vec());
        }
    }
    None
}
