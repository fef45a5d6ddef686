//! The three processes of a start. The first stays on the host and runs hooks. The second enters the cgroup and the
//! namespaces. The third is in the PID namespace, which only a child can enter, and becomes the container's process.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::error::{Context, ensure};
use super::hooks::Stage;
use super::mount_points::ContainerRoot;
use super::namespaces::{Namespaces, start_time};
use super::process::{FinalSteps, MAX_REPORT_BYTES, report};
use super::rootfs::Rootfs;
use super::sources::Sources;
use super::{cgroups, terminal};
use crate::plan::{INIT_FILE, Plan, Process};
use crate::protocol::PID_FILE;
use crate::system::files::descriptor_path;
use crate::system::{self, processes};

pub struct Start<'a> {
    pub plan: &'a Plan,
    pub namespaces: Namespaces<'a>,
    pub empty_namespace: Option<File>,
    pub scope_holder: Option<UnixStream>,
    pub console_socket: Option<PathBuf>,
}

impl Start<'_> {
    /// Returns when the command is executing.
    pub fn run(&self) -> io::Result<()> {
        let (errors_reader, errors) = io::pipe()?;
        let (mut pid_reader, pid_writer) = io::pipe()?;
        let (own_steps, steps) = UnixStream::pair()?;

        // The third process is a child of this one until it runs, and then of the monitor.
        system::become_subreaper()?;

        // Each side closes the other's ends, so that the death of one ends every wait of the other.
        let mut own_steps = Some(own_steps);
        let second = processes::fork(|| {
            drop(own_steps.take());
            match self.enter_and_fork(pid_writer, &steps, &errors) {
                Ok(()) => 0,
                Err(error) => report(&errors, &error),
            }
        })?;
        drop((steps, errors));
        let steps = own_steps.expect("only the child takes it");
        processes::wait_for_child(second)?;

        let third = read_pid(&mut pid_reader);
        let started = third.ok_or_else(killed).and_then(|pid| {
            // Before the release, so that no command runs unrecorded.
            self.record(pid)?;
            self.release(pid, &steps)?;
            check_for_report(&errors_reader)?;
            Stage::Poststart.run(&self.plan.hooks, Some(pid))
        });

        if started.is_err() {
            kill_and_reap(third, steps)?;
            // What the others have reported is the cause.
            check_for_report(&errors_reader)?;
        }
        started
    }

    /// The working directory is the monitor's, which for a container is its bundle.
    fn record(&self, pid: i32) -> io::Result<()> {
        let started = start_time(pid).ok_or_else(killed)?;
        std::fs::write(PID_FILE, pid.to_string())?;
        if self.plan.file_system.is_some() {
            std::fs::write(INIT_FILE, format!("{pid} {started}"))?;
        }
        Ok(())
    }

    /// Runs the hooks that the third process waits for, and lets it execute its command.
    fn release(&self, pid: i32, mut steps: &UnixStream) -> io::Result<()> {
        if self.has_hooks_after_mounts() {
            steps.read_exact(&mut [0]).map_err(|_| killed())?;
            Stage::Prestart.run(&self.plan.hooks, Some(pid))?;
            Stage::CreateRuntime.run(&self.plan.hooks, Some(pid))?;
            steps.write_all(&[0])?;
        }

        steps.read_exact(&mut [0]).map_err(|_| killed())?;
        steps.write_all(&[0])
    }

    fn has_hooks_after_mounts(&self) -> bool {
        let hooks = &self.plan.hooks;
        [&hooks.prestart, &hooks.create_runtime, &hooks.create_container].iter().any(|all| !all.is_empty())
    }

    /// The second process. It writes the PID of the third to `pid`.
    fn enter_and_fork(&self, pid: PipeWriter, steps: &UnixStream, errors: &PipeWriter) -> io::Result<()> {
        let plan = self.plan;
        reset_inherited_settings(&plan.process)?;
        let console = self.console_socket.as_ref().map(UnixStream::connect).transpose()?;
        cgroups::join(plan, self.scope_holder.as_ref()).context("failed to join the container's cgroup")?;

        let user_namespace = self.namespaces.user.as_ref();
        let sources = match &plan.file_system {
            Some(files) => {
                Some(Sources::in_new_namespace(files, self.empty_namespace.as_ref(), user_namespace)?)
            }
            None => None,
        };
        let final_steps = FinalSteps::new(plan, console.is_some())?;
        self.namespaces.enter()?;

        let mut pid = Some(pid);
        let third = processes::fork(|| {
            drop(pid.take());
            match self.set_up_process(sources.as_ref(), console.as_ref(), steps) {
                Ok(()) => final_steps.execute(errors),
                Err(error) => report(errors, &error),
            }
        })?;
        pid.expect("only the child takes it").write_all(&third.to_ne_bytes())
    }

    /// The third process, up to its final steps. An exec has no `sources`.
    fn set_up_process(
        &self,
        sources: Option<&Sources<'_>>,
        console: Option<&UnixStream>,
        steps: &UnixStream,
    ) -> io::Result<()> {
        system::become_session_leader()?;
        let Some(sources) = sources else {
            if let Some(console) = console {
                terminal::set_up(&ContainerRoot::new(Path::new("/"))?, console)?;
            }
            return wait_for_release(steps);
        };

        let rootfs = Rootfs::mount(sources)?;
        if self.has_hooks_after_mounts() {
            wait_for_release(steps)?;
            let root = descriptor_path(rootfs.root.directory());
            Stage::CreateContainer { root: &root }.run_inside(&self.plan.hooks)?;
        }

        if let Some(console) = console
            && let Some(terminal) = terminal::set_up(&rootfs.root, console)?
        {
            rootfs.mount_console(&terminal).context("failed to mount /dev/console")?;
        }
        rootfs.enter(&self.plan.process.directory)?;
        wait_for_release(steps)
    }
}

fn killed() -> io::Error {
    io::Error::other("the process was killed; is the memory limit too low?")
}

/// `None` if the second process died before it reported the third.
fn read_pid(reader: &mut PipeReader) -> Option<i32> {
    let mut bytes = [0; 4];
    reader.read_exact(&mut bytes).ok()?;
    Some(i32::from_ne_bytes(bytes))
}

/// Waits until the third process has executed its command or exited, which closes the pipe.
fn check_for_report(errors: &PipeReader) -> io::Result<()> {
    let mut message = Vec::new();
    errors.take(MAX_REPORT_BYTES as u64).read_to_end(&mut message)?;
    ensure(message.is_empty(), String::from_utf8_lossy(&message))
}

/// A container cannot exit while its PID namespace has a zombie, and not every host's first process reaps orphans.
fn kill_and_reap(third: Option<i32>, steps: UnixStream) -> io::Result<()> {
    if let Some(pid) = third {
        system::send_signal(pid, system::SIGKILL)?;
        return processes::wait_for_child(pid);
    }

    // The second process may have been killed just after it forked. The third then gives up when this closes.
    drop(steps);
    processes::wait_for_any_child()
}

/// Tells the first process with a byte that a step is reached, and waits for its byte.
fn wait_for_release(mut steps: &UnixStream) -> io::Result<()> {
    steps.write_all(&[0]).and_then(|()| steps.read_exact(&mut [0])).context(killed())
}

fn reset_inherited_settings(process: &Process) -> io::Result<()> {
    if let Some(score) = process.oom_score {
        std::fs::write("/proc/self/oom_score_adj", score.to_string())
            .context("failed to set the OOM score")?;
    }
    processes::umask(0o022);
    // Skiff's allocator turns them off for its process, and that is inherited.
    processes::allow_transparent_huge_pages()?;

    // Opening /dev/stdout checks the owner of the pipe.
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        if File::from(stream.try_clone_to_owned()?).metadata()?.file_type().is_fifo() {
            std::os::unix::fs::fchown(stream, Some(process.host_uid), None)
                .context(format_args!("user {} does not exist in the node's user namespace", process.uid))?;
        }
    }
    Ok(())
}
