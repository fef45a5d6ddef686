//! Runs an OCI hook. A runtime's standard streams are the container's, so the hook gets others.

use std::io::{self, ErrorKind, PipeReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::fs::OFlags;
use tokio::time::Instant;

/// An error has this much of the output's end, which is where programs say why they give up. No more is kept.
const MAX_QUOTED_BYTES: usize = 2048;
/// The largest pipe, unless the administrator allows more.
const MAX_READ_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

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
    ///
    /// It polls, because a child of the hook may keep the pipes open, and the container's seccomp profile may deny a pidfd.
    #[expect(clippy::disallowed_methods, reason = "this is the place that starts programs, and it polls")]
    pub fn run(&self, mut state: &[u8], directory: Option<&Path>) -> Result<(), HookError> {
        let (stdin, input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        rustix::fs::fcntl_setfl(&input, OFlags::NONBLOCK).map_err(io::Error::from)?;
        rustix::fs::fcntl_setfl(&output, OFlags::NONBLOCK).map_err(io::Error::from)?;

        let mut command = Command::new(self.path);
        if let Some((name, args)) = self.args.split_first() {
            command.arg0(name).args(args);
        }
        if let Some(directory) = directory {
            command.current_dir(directory);
        }
        let variables = self.env.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
        command.env_clear().envs(variables);
        // `command` keeps the hook's ends open, so one that ignores its input causes no SIGPIPE.
        let mut child = command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stdout).spawn()?;

        let started = Instant::now();
        let mut input = Some(input);
        let mut end = Vec::new();
        loop {
            if let Some(pipe) = &mut input {
                state = &state[count_unless_blocked(pipe.write(state))?..];
            }
            if state.is_empty() {
                input = None;
            }

            // In this order, so that the last words are read.
            let status = child.try_wait()?;
            read_end(&output, &mut end)?;
            let text = || String::from_utf8_lossy(&end).trim().to_owned();

            match (status, self.timeout) {
                (Some(status), _) if status.success() => return Ok(()),
                (Some(status), _) => return Err(HookError::Failed(status, text())),
                (None, Some(timeout)) if started.elapsed() >= timeout => {
                    child.kill()?;
                    child.wait()?;
                    return Err(HookError::TimedOut(timeout, text()));
                }
                (None, _) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
}

fn count_unless_blocked(outcome: io::Result<usize>) -> io::Result<usize> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        outcome => outcome,
    }
}

/// Appends what the pipe holds, and drops all but the end.
fn read_end(output: &PipeReader, end: &mut Vec<u8>) -> io::Result<()> {
    count_unless_blocked(output.take(MAX_READ_BYTES).read_to_end(end))?;
    end.drain(..end.len().saturating_sub(MAX_QUOTED_BYTES));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(script: &str, timeout: Option<Duration>) -> Result<(), HookError> {
        let args = ["sh", "-c", script].map(str::to_owned);
        let env = ["NAME=a=b".to_owned()];
        // With a pod's annotations, it can be larger than a pipe.
        let state = format!("state\n{}", "a".repeat(300_000));
        Hook { path: "/bin/sh".as_ref(), args: &args, env: &env, timeout }
            .run(state.as_bytes(), Some("/".as_ref()))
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
    fn output_is_not_stored_and_survives_a_reopened_stream() {
        let script = "printf %3000000s; echo; echo one; echo two >/dev/stderr; \
                      echo $(stat -Lc %s /proc/$$/fd/1) $(wc -c); exit 1";
        let error = run(script, None).expect_err("a failure");
        assert_eq!(error.to_string(), "exit status: 1, with the output: one\ntwo\n0 300006");
    }

    #[test]
    fn a_hook_is_killed_at_its_timeout() {
        let outcome = run("exec /bin/sleep 600", Some(Duration::from_millis(1)));
        assert!(matches!(outcome, Err(HookError::TimedOut(..))), "{outcome:?}");
    }
}
