//! The three processes of a start. The first stays on the host and runs hooks. The second enters the cgroup and the
//! namespaces. The third is in the PID namespace, which only a child can enter, and becomes the container's process.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, bail};
use host::containers::setup;
use host::files::descriptor_path;
use host::process::Identity;
use libcontainer::container::{ContainerStatus, State};
use libcontainer::namespaces::Namespaces;
use libcontainer::syscall::syscall::create_syscall;
use nix::sched::CloneFlags;
use oci_spec::runtime::{LinuxNamespaceType, Spec};
use rustix::fs::{FileType, Mode};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, Pid, Signal, WaitOptions};

use crate::hooks::{Stage, state_inside};
use crate::mount_points::ContainerRoot;
use crate::mounts::MountPlan;
use crate::process::{FinalSteps, MAX_REPORT_BYTES, report};
use crate::rootfs::Rootfs;
use crate::seccomp::Filter;
use crate::{cgroup, detached_root, namespaces, terminal};

const KILLED_MESSAGE: &str = "the process was killed; is the memory limit too low?";

#[derive(Clone, Copy)]
pub enum Purpose {
    Container,
    Exec { init: Identity },
}

pub struct Launch<'a> {
    pub id: &'a str,
    pub bundle: &'a Path,
    pub console_socket: Option<&'a Path>,
    pub purpose: Purpose,
    pub seccomp: Option<Filter>,
}

impl Launch<'_> {
    /// Returns when the command is executing. `record` is called before that, so that no process runs unrecorded.
    pub fn run(&self, spec: &Spec, record: impl FnOnce(Identity) -> io::Result<()>) -> Result<()> {
        let mut state = State::new(self.id, ContainerStatus::Creating, None, self.bundle.to_owned());
        state.annotations.clone_from(spec.annotations());
        let (errors_reader, errors) = io::pipe()?;
        let (mut pid_reader, pid_writer) = io::pipe()?;
        let (own_steps, steps) = UnixStream::pair()?;

        // The third process is a child of this one until it runs, and then of the monitor.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;

        // Each side closes the other's ends, so that the death of one ends every wait of the other.
        let mut own_steps = Some(own_steps);
        let second = setup::fork(|| {
            drop(own_steps.take());
            match self.enter_and_fork(spec, &state, pid_writer, &steps, &errors) {
                Ok(()) => 0,
                Err(error) => report(&errors, &error),
            }
        })?;
        drop((steps, errors));
        let steps = own_steps.expect("only the child takes it");
        rustix::process::waitpid(Some(second), WaitOptions::empty())?;

        let third = read_pid(&mut pid_reader);
        let process = third.and_then(|pid| Identity::of(pid.as_raw_nonzero().get()));
        let started = process.context(KILLED_MESSAGE).and_then(|process| {
            record(process)?;
            state.pid = Some(process.pid);
            self.release(spec, &state, &steps)?;
            check_for_report(&errors_reader)?;

            state.status = ContainerStatus::Running;
            let hooks = spec.hooks().as_ref().and_then(|hooks| hooks.poststart().as_deref());
            self.stage("poststart").run(hooks, &state)
        });

        if started.is_err() {
            kill_and_reap(third, steps)?;
            // What the others have reported is the cause.
            check_for_report(&errors_reader)?;
        }
        started
    }

    /// A stage whose hooks run on the host.
    fn stage(&self, name: &'static str) -> Stage<'_> {
        Stage { name, directory: Some(self.bundle), ..Stage::default() }
    }

    /// Runs the hooks that the third process waits for, and lets it execute its command.
    fn release(&self, spec: &Spec, state: &State, mut steps: &UnixStream) -> Result<()> {
        if let Some(hooks) = spec.hooks() {
            steps.read_exact(&mut [0]).ok().context(KILLED_MESSAGE)?;
            self.stage("prestart").run(hooks.prestart().as_deref(), state)?;
            self.stage("createRuntime").run(hooks.create_runtime().as_deref(), state)?;
            steps.write_all(&[0])?;
        }

        steps.read_exact(&mut [0]).ok().context(KILLED_MESSAGE)?;
        Ok(steps.write_all(&[0])?)
    }

    /// The second process. It writes the PID of the third to `pid`.
    fn enter_and_fork(
        &self,
        spec: &Spec,
        state: &State,
        pid: PipeWriter,
        steps: &UnixStream,
        errors: &PipeWriter,
    ) -> Result<()> {
        reset_inherited_settings(spec)?;
        let console = self.console_socket.map(UnixStream::connect).transpose()?;
        let mounts = match self.purpose {
            Purpose::Container => {
                cgroup::create_and_join(spec).context("failed to set up the cgroup")?;
                Some(MountPlan::prepare(spec, self.bundle)?)
            }
            Purpose::Exec { init } => {
                cgroup::join(spec, init.pid).context("failed to join the container's cgroup")?;
                None
            }
        };
        let final_steps = FinalSteps::new(spec, state, self.seccomp.as_ref())?;
        enter_namespaces(spec)?;

        let mut pid = Some(pid);
        let third = setup::fork(|| {
            drop(pid.take());
            match set_up_process(spec, state, mounts.as_ref(), console.as_ref(), steps) {
                Ok(()) => final_steps.execute(errors),
                Err(error) => report(errors, &error),
            }
        })?;
        let mut pid = pid.expect("only the child takes it");
        Ok(pid.write_all(&third.as_raw_nonzero().get().to_ne_bytes())?)
    }
}

/// `None` if the second process died before it reported the third.
fn read_pid(reader: &mut PipeReader) -> Option<Pid> {
    let mut bytes = [0; 4];
    reader.read_exact(&mut bytes).ok()?;
    Pid::from_raw(i32::from_ne_bytes(bytes))
}

/// Waits until the third process has executed its command or exited, which closes the pipe.
fn check_for_report(errors: &PipeReader) -> Result<()> {
    let mut message = Vec::new();
    errors.take(MAX_REPORT_BYTES as u64).read_to_end(&mut message)?;
    if !message.is_empty() {
        bail!("{}", String::from_utf8_lossy(&message));
    }
    Ok(())
}

/// A container cannot exit while its PID namespace has a zombie, and not every host's first process reaps orphans.
fn kill_and_reap(third: Option<Pid>, steps: UnixStream) -> Result<()> {
    if let Some(pid) = third {
        rustix::process::kill_process(pid, Signal::KILL)?;
        rustix::process::waitpid(Some(pid), WaitOptions::empty())?;
        return Ok(());
    }

    // The second process may have been killed just after it forked. The third then gives up when this closes.
    drop(steps);
    match rustix::process::wait(WaitOptions::empty()) {
        Ok(_) | Err(Errno::CHILD) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The third process, up to its final steps. An exec has no `mounts`.
fn set_up_process(
    spec: &Spec,
    state: &State,
    mounts: Option<&MountPlan>,
    console: Option<&UnixStream>,
    steps: &UnixStream,
) -> Result<()> {
    rustix::process::setsid()?;
    let Some(mounts) = mounts else {
        if let Some(console) = console {
            terminal::set_up(&ContainerRoot::new(Path::new("/"))?, console)?;
        }
        return wait_for_release(steps);
    };

    if detached_root::is_requested(spec) {
        detached_root::enter(spec, mounts)?;
        return wait_for_release(steps);
    }

    let rootfs = Rootfs::mount(spec, mounts)?;
    if let Some(hooks) = spec.hooks() {
        wait_for_release(steps)?;
        let directory = descriptor_path(&rootfs.root);
        let stage = Stage { name: "createContainer", directory: Some(&directory), ..Stage::default() };
        stage.run(hooks.create_container().as_deref(), &state_inside(state))?;
    }

    if let Some(console) = console
        && let Some(terminal) = terminal::set_up(&rootfs.root, console)?
    {
        rootfs.mount_console(&terminal).context("failed to mount /dev/console")?;
    }
    rootfs.enter(spec.process().as_ref().context("the spec has no process")?.cwd())?;
    wait_for_release(steps)
}

/// Tells the first process with a byte that a step is reached, and waits for its byte.
fn wait_for_release(mut steps: &UnixStream) -> Result<()> {
    steps.write_all(&[0]).and_then(|()| steps.read_exact(&mut [0])).context(KILLED_MESSAGE)
}

fn reset_inherited_settings(spec: &Spec) -> Result<()> {
    let process = spec.process().as_ref().context("the spec has no process")?;
    if let Some(score) = process.oom_score_adj() {
        std::fs::write("/proc/self/oom_score_adj", score.to_string())
            .context("failed to set the OOM score")?;
    }
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    // Skiff's allocator turns them off for its process, and that is inherited.
    rustix::thread::disable_transparent_huge_pages(false)?;

    // Opening /dev/stdout checks the owner of the pipe.
    let uid = process.user().uid();
    let mut ranges = spec.linux().iter().flat_map(|linux| linux.uid_mappings()).flatten();
    let mapped = ranges.find_map(|range| {
        let offset = uid.checked_sub(range.container_id()).filter(|offset| *offset < range.size())?;
        range.host_id().checked_add(offset)
    });
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        if FileType::from_raw_mode(rustix::fs::fstat(stream)?.st_mode).is_fifo() {
            std::os::unix::fs::fchown(stream, mapped.or(Some(uid)), None)
                .with_context(|| format!("user {uid} does not exist in the node's user namespace"))?;
        }
    }
    Ok(())
}

/// The user namespace comes first, so that it owns all that are created afterwards.
fn enter_namespaces(spec: &Spec) -> Result<()> {
    let all = Namespaces::try_from(spec.linux().as_ref().and_then(|linux| linux.namespaces().as_ref()))?;
    if let Some(user) = namespaces::find(spec, LinuxNamespaceType::User) {
        all.unshare_or_setns(user).context("failed to join the user namespace")?;
        create_syscall().set_id(0.into(), 0.into())?;
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }

    setup::leave_session_keyring().context("failed to create a session keyring")?;
    all.apply_namespaces(|kind| kind != CloneFlags::CLONE_NEWUSER)
        .context("failed to enter the namespaces")?;

    let has_new_uts = namespaces::find(spec, LinuxNamespaceType::Uts).is_some_and(|uts| uts.path().is_none());
    if has_new_uts && let Some(hostname) = spec.hostname() {
        rustix::system::sethostname(hostname.as_bytes()).context("failed to set the hostname")?;
    }
    Ok(())
}
