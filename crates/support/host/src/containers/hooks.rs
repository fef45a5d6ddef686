//! Runs an OCI hook. A runtime's standard streams are the container's, so the hook gets others.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use rustix::fs::{MemfdFlags, SealFlags};
use rustix::process::{Pid, PidfdFlags};

use super::setup::check;

/// An error has this much of the output's end, which is where programs say why they give up.
const MAX_QUOTED_BYTES: u64 = 2048;

/// A hook of an OCI spec.
#[derive(Debug)]
pub struct Hook<'a> {
    /// The program.
    pub path: &'a Path,
    /// They begin with the program's name.
    pub args: &'a [String],
    /// All of its variables, as `NAME=value`.
    pub env: &'a [String],
    /// It is killed after this time.
    pub timeout: Option<Duration>,
}

/// Why a hook has failed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// It could not be started, or not be waited for.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It has exited with a failure, after this output.
    #[error("{0}, with the output: {1}")]
    Failed(ExitStatus, String),
    /// It was killed at its timeout, after this output.
    #[error("timed out after {0:?}, with the output: {1}")]
    TimedOut(Duration, String),
}

impl Hook<'_> {
    /// Blocks until it has exited. `state` is its standard input. As with runc, only a failure shows its output.
    #[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
    pub fn run(&self, state: &[u8], directory: Option<&Path>) -> Result<(), HookError> {
        // Files in place of pipes, so that neither side waits for the other, or for a child that the hook leaves behind.
        let mut input = create_memory_file()?;
        input.write_all(state)?;
        input.rewind()?;
        let output = create_memory_file()?;

        let mut command = Command::new(self.path);
        if let Some((name, args)) = self.args.split_first() {
            command.arg0(name).args(args);
        }
        if let Some(directory) = directory {
            command.current_dir(directory);
        }
        let variables = self.env.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
        command.env_clear().envs(variables);
        let mut child =
            command.stdin(input).stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?;

        if let Some(timeout) = self.timeout
            && !exits_within(&child, timeout)?
        {
            child.kill()?;
            child.wait()?;
            return Err(HookError::TimedOut(timeout, close_output(&output)?));
        }

        let status = child.wait()?;
        let text = close_output(&output)?;
        if status.success() { Ok(()) } else { Err(HookError::Failed(status, text)) }
    }
}

fn create_memory_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("hook", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?.into())
}

#[expect(unsafe_code, reason = "std cannot wait for a child with a timeout")]
fn exits_within(child: &Child, timeout: Duration) -> io::Result<bool> {
    let exit = rustix::process::pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    let mut polled = libc::pollfd { fd: exit.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let milliseconds = timeout.as_millis().try_into().unwrap_or(i32::MAX);

    // SAFETY: the pointer is to one entry, which outlives the call.
    Ok(check(unsafe { libc::poll(&raw mut polled, 1, milliseconds) })? > 0)
}

/// Returns the end of the output. A child that the hook has left behind cannot fill the memory with more.
fn close_output(output: &File) -> io::Result<String> {
    rustix::fs::fcntl_add_seals(output, SealFlags::GROW | SealFlags::SHRINK)?;

    let length = output.metadata()?.len();
    let start = length.saturating_sub(MAX_QUOTED_BYTES);
    let mut end = vec![0; (length - start) as usize];
    output.read_exact_at(&mut end, start)?;

    // A hook that opens /dev/stderr truncates the file, and its later output follows a hole.
    end.retain(|byte| *byte != 0);
    Ok(String::from_utf8_lossy(&end).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(script: &str, timeout: Option<Duration>) -> Result<(), HookError> {
        let args = ["sh", "-c", script].map(str::to_owned);
        let env = ["NAME=a=b".to_owned()];
        Hook { path: "/bin/sh".as_ref(), args: &args, env: &env, timeout }.run(b"state\n", Some("/".as_ref()))
    }

    #[test]
    fn a_failure_has_the_end_of_both_streams() {
        run("printf %99999s; printf %99999s >&2", Some(Duration::from_hours(1))).expect("much output");

        let error =
            run("printf early%99999s; read line; echo $line $NAME $PWD; echo no card >&2; exit 3", None);
        assert_eq!(
            error.expect_err("a failure").to_string(),
            "exit status: 3, with the output: state a=b /\nno card"
        );
    }

    #[test]
    fn a_hook_is_killed_at_its_timeout() {
        let outcome = run("exec /bin/sleep 600", Some(Duration::from_millis(1)));
        assert!(matches!(outcome, Err(HookError::TimedOut(..))), "{outcome:?}");
    }
}
