//! Runs OCI hooks. The launcher's standard streams are the container's, so a hook gets others. As with runc, only a failure shows
//! its output.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use super::error::{Context, ensure};
use crate::plan::{Hook, Hooks};
use crate::system::{self, Polled, READABLE, WRITABLE};

/// An error has this much of the output's end, which is where programs say why they give up. No more is kept.
const MAX_QUOTED_BYTES: usize = 2048;
/// The largest pipe, unless the administrator allows more.
const MAX_READ_BYTES: u64 = 1 << 20;
/// Only for a hook under a seccomp profile that denies a pidfd.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
pub enum Stage<'a> {
    Prestart,
    CreateRuntime,
    CreateContainer { root: &'a Path },
    StartContainer,
    Poststart,
    Poststop,
}

impl Stage<'_> {
    /// Runs its hooks in order, up to the first that fails. `pid` is that of the container's process.
    pub fn run(self, hooks: &Hooks, pid: Option<i32>) -> io::Result<()> {
        let bundle = hooks.bundle.as_path();
        let (name, list, status, directory) = match self {
            Self::Prestart => ("prestart", &hooks.prestart, "creating", Some(bundle)),
            Self::CreateRuntime => ("createRuntime", &hooks.create_runtime, "creating", Some(bundle)),
            Self::CreateContainer { root } => {
                ("createContainer", &hooks.create_container, "creating", Some(root))
            }
            Self::StartContainer => ("startContainer", &hooks.start_container, "created", None),
            Self::Poststart => ("poststart", &hooks.poststart, "running", Some(bundle)),
            Self::Poststop => ("poststop", &hooks.poststop, "stopped", None),
        };

        for hook in list {
            let pid = pid.map(|pid| format!(r#""pid":{pid},"#)).unwrap_or_default();
            let state = format!(r#"{{"status":"{status}",{pid}{}}}"#, hooks.state);
            run_hook(hook, state.into_bytes(), directory)
                .context(format_args!("the {name} hook {} failed", hook.path.display()))?;
        }
        Ok(())
    }

    /// For hooks in the container's PID namespace, where its process is the caller.
    pub fn run_inside(self, hooks: &Hooks) -> io::Result<()> {
        self.run(hooks, Some(std::process::id().cast_signed()))
    }
}

#[expect(clippy::disallowed_methods, reason = "starting hooks is this program's job")]
fn run_hook(hook: &Hook, state: Vec<u8>, directory: Option<&Path>) -> io::Result<()> {
    let (stdin, input) = io::pipe()?;
    let (output, stdout) = io::pipe()?;
    let [input, output] = [OwnedFd::from(input), OwnedFd::from(output)].map(File::from);
    system::set_non_blocking(&input)?;
    system::set_non_blocking(&output)?;

    let mut command = Command::new(&hook.path);
    if let Some((name, args)) = hook.args.split_first() {
        command.arg0(name).args(args);
    }
    if let Some(directory) = directory {
        command.current_dir(directory);
    }
    let variables = hook.env.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
    command.env_clear().envs(variables);

    // `command` keeps the hook's ends open, so one that ignores its input causes no SIGPIPE.
    let child = command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stdout).spawn()?;
    supervise(child, hook.timeout_seconds.map(Duration::from_secs), (input, state), &output)
}

/// Feeds the state to a hook until it exits. The end of its output is no sign of that, since a child may keep the pipe open.
fn supervise(
    mut hook: Child,
    timeout: Option<Duration>,
    (input, mut unwritten): (File, Vec<u8>),
    output: &File,
) -> io::Result<()> {
    let exit = system::open_pidfd(hook.id().cast_signed()).ok();
    let started = system::instant();
    let mut input = Some(input);
    let mut end = Vec::new();
    loop {
        if let Some(pipe) = &input {
            system::write_available(pipe, &mut unwritten)?;
        }
        if unwritten.is_empty() {
            input = None;
        }

        // In this order, so that the last words are read.
        let status = hook.try_wait()?;
        read_end(output, &mut end)?;
        let text = String::from_utf8_lossy(&end);
        if let Some(status) = status {
            return ensure(status.success(), format_args!("{status}, with the output: {}", text.trim()));
        }

        let remaining = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
        if let (Some(timeout), Some(Duration::ZERO)) = (timeout, remaining) {
            hook.kill()?;
            hook.wait()?;
            let seconds = timeout.as_secs();
            return Err(io::Error::other(format!(
                "timed out after {seconds}s, with the output: {}",
                text.trim()
            )));
        }

        let mut polled = [
            Polled::new(exit.as_ref(), READABLE),
            Polled::new(Some(output), READABLE),
            Polled::new(input.as_ref(), WRITABLE),
        ];
        system::wait_for(&mut polled, if exit.is_some() { remaining } else { Some(POLL_INTERVAL) })?;
    }
}

/// Appends what the pipe holds, and drops all but the end.
fn read_end(output: &File, end: &mut Vec<u8>) -> io::Result<()> {
    match output.take(MAX_READ_BYTES).read_to_end(end) {
        Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
        _ => {}
    }
    end.drain(..end.len().saturating_sub(MAX_QUOTED_BYTES));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(script: &str, timeout_seconds: Option<u64>) -> Result<(), String> {
        let args = ["sh", "-c", script].map(str::to_owned).into();
        let hook = Hook { path: "/bin/sh".into(), args, env: vec!["NAME=a=b".to_owned()], timeout_seconds };
        // With a pod's annotations, it can be larger than a pipe.
        let state = format!("state\n{}", "a".repeat(300_000));
        run_hook(&hook, state.into_bytes(), Some("/".as_ref())).map_err(|error| error.to_string())
    }

    #[test]
    fn a_failure_has_the_end_of_both_streams() {
        run("printf %99999s; printf %99999s >&2", Some(u64::MAX)).expect("much output");

        let error =
            run("printf early%99999s; read line; echo $line $NAME $PWD; echo no card >&2; exit 3", None);
        assert_eq!(error.expect_err("a failure"), "exit status: 3, with the output: state a=b /\nno card");
    }

    #[test]
    fn output_is_not_stored_and_survives_a_reopened_stream() {
        let script = "printf %3000000s; echo; echo one; echo two >/dev/stderr; \
                      echo $(stat -Lc %s /proc/$$/fd/1) $(wc -c); exit 1";
        let error = run(script, None).expect_err("a failure");
        assert_eq!(error, "exit status: 1, with the output: one\ntwo\n0 300006");
    }

    #[test]
    fn a_hook_is_killed_at_its_timeout() {
        let error = run("exec /bin/sleep 600", Some(1)).expect_err("a timeout");
        assert_eq!(error, "timed out after 1s, with the output: ");
    }

    #[test]
    fn the_state_has_the_status_and_the_pid() {
        let args = ["sh", "-c", "cat; exit 1"].map(str::to_owned).into();
        let poststart = vec![Hook { path: "/bin/sh".into(), args, ..Hook::default() }];
        let hooks = Hooks { bundle: "/".into(), state: r#""id":"a""#.into(), poststart, ..Hooks::default() };

        let error = Stage::Poststart.run(&hooks, Some(7)).expect_err("a failure").to_string();
        assert!(error.ends_with(r#"output: {"status":"running","pid":7,"id":"a"}"#), "{error}");
    }
}
