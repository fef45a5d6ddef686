//! The three processes of a start. The first stays on the host and runs hooks. The second enters the cgroup and the user
//! namespace. The third is in the PID namespace, which only a child can enter, and becomes the container's process.

use std::io::{self, PipeWriter, Read};
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use host::containers::setup;
use host::process::Identity;
use libcontainer::container::{Container, ContainerStatus};
use libcontainer::hooks::run_hooks;
use libcontainer::namespaces::Namespaces;
use libcontainer::notify_socket::{NotifyListener, NotifySocket};
use libcontainer::process::args::{ContainerArgs, ContainerType};
use libcontainer::process::channel::{self, InitReceiver, InitSender, MainReceiver, MainSender};
use libcontainer::syscall::syscall::{SyscallType, create_syscall};
use nix::unistd::Pid;
use oci_spec::runtime::{LinuxNamespaceType, Spec};
use rustix::fs::{FileType, Mode};
use rustix::process::{DumpableBehavior, WaitOptions};

use crate::mounts::{self, RemainingSteps};
use crate::process::{FinalSteps, report};
use crate::{cgroup, namespaces};

const MAX_ERROR_BYTES: u64 = 4096;

#[derive(Clone, Copy)]
pub enum Purpose {
    Container,
    Exec { init: Identity },
}

pub struct Launch<'a> {
    pub id: &'a str,
    pub bundle: &'a Path,
    pub notify_socket: PathBuf,
    pub console_socket: Option<&'a Path>,
    pub purpose: Purpose,
}

/// The first process's ends of the channels to the others.
struct ParentChannels {
    pid: MainReceiver,
    from_init: MainReceiver,
    to_init: InitSender,
}

struct ChildChannels {
    pid: MainSender,
    to_parent: MainSender,
    from_parent: InitReceiver,
    errors: PipeWriter,
}

impl Launch<'_> {
    /// Returns when the command is executing. `record` is called before that, so that no process runs unrecorded.
    pub fn run(&self, spec: Spec, record: impl FnOnce(Identity) -> io::Result<()>) -> Result<()> {
        let mut container =
            Container::new(self.id, ContainerStatus::Creating, None, self.bundle, self.bundle)?;
        container.set_annotations(spec.annotations().clone());
        let (errors_reader, errors) = io::pipe()?;
        let (pid_sender, pid_receiver) = channel::main_channel()?;
        let (to_parent, from_init) = channel::main_channel()?;
        let (to_init, from_parent) = channel::init_channel()?;
        let mut parent = ParentChannels { pid: pid_receiver, from_init, to_init };
        let mut child = ChildChannels { pid: pid_sender, to_parent, from_parent, errors };

        let second = setup::fork(|| match self.enter_and_fork(spec.clone(), &container, &mut child) {
            Ok(()) => 0,
            Err(error) => report(&child.errors, &error),
        })?;
        // With these closed, the death of the others ends every wait below.
        child.pid.close()?;
        child.to_parent.close()?;
        drop(child);
        rustix::process::waitpid(Some(second), WaitOptions::empty())?;

        let process =
            parent.pid.wait_for_intermediate_ready().ok().and_then(|pid| Identity::of(pid.as_raw()));
        let started =
            process.context("the process was killed; is the memory limit too low?").and_then(|process| {
                record(process)?;
                container.set_pid(process.pid);
                self.release(&spec, &container, &mut parent)
            });
        if started.is_err() {
            process.as_ref().map(Identity::kill).transpose()?;
        }
        // The pipe closes at `execve`. A message in it is the cause of any error above.
        let mut message = Vec::new();
        errors_reader.take(MAX_ERROR_BYTES).read_to_end(&mut message)?;
        if !message.is_empty() {
            bail!("{}", String::from_utf8_lossy(&message));
        }
        started?;
        container.set_status(ContainerStatus::Running);
        let hooks = spec.hooks().as_ref().and_then(|hooks| hooks.poststart().as_ref());
        run_hooks(hooks, Some(&container.state), Some(self.bundle), None, None)
            .context("a poststart hook failed")
    }

    /// Runs the hooks that the third process waits for, and lets it execute its command.
    fn release(&self, spec: &Spec, container: &Container, channels: &mut ParentChannels) -> Result<()> {
        if let Some(hooks) = spec.hooks() {
            channels.from_init.wait_for_hook_request()?;
            for stage in [hooks.prestart(), hooks.create_runtime()] {
                run_hooks(stage.as_ref(), Some(&container.state), Some(self.bundle), None, None)
                    .context("a hook failed")?;
            }
            channels.to_init.hook_done()?;
        }
        channels
            .from_init
            .wait_for_init_ready()
            .context("the process was killed; is the memory limit too low?")?;
        Ok(NotifySocket::new(&self.notify_socket).notify_container_start()?)
    }

    /// The second process.
    fn enter_and_fork(
        &self,
        mut spec: Spec,
        container: &Container,
        channels: &mut ChildChannels,
    ) -> Result<()> {
        reset_inherited_settings(&spec)?;
        let notify_listener = NotifyListener::new(&self.notify_socket)?;
        let console = self.console_socket.map(UnixStream::connect).transpose()?;
        let mut rootfs = self.bundle.join(spec.root().as_ref().context("the spec has no root")?.path());
        let mut remaining_mounts = None;
        let container_type = match self.purpose {
            Purpose::Container => {
                cgroup::create_and_join(&spec).context("failed to set up the cgroup")?;
                rootfs =
                    mounts::prepare(&mut spec, &rootfs, remaining_mounts.insert(RemainingSteps::default()))?;
                ContainerType::InitContainer
            }
            Purpose::Exec { init } => {
                cgroup::join(&spec, init.pid).context("failed to join the container's cgroup")?;
                ContainerType::TenantContainer { exec_notify_fd: channels.errors.as_raw_fd() }
            }
        };
        let errors = channels.errors.try_clone()?;
        let final_steps =
            FinalSteps::take_from(&mut spec, container.state.clone(), remaining_mounts, errors)?;
        enter_user_and_pid_namespaces(&spec)?;
        let args = ContainerArgs {
            container_type,
            syscall: SyscallType::Linux,
            cgroup_config: cgroup::config(cgroup::path_of(&spec).unwrap_or_default()),
            spec: Rc::new(spec),
            rootfs,
            console_socket: console.map(IntoRawFd::into_raw_fd),
            notify_listener,
            preserve_fds: 0,
            container: Some(container.clone()),
            user_ns_config: None,
            detached: true,
            executor: Box::new(final_steps),
            no_pivot: false,
            stdin: None,
            stdout: None,
            stderr: None,
            as_sibling: false,
            pid_file: None,
        };
        let third = setup::fork(|| {
            let mut set_up = || -> Result<()> {
                channels.pid.close()?;
                let init = libcontainer::process::init::container_init_process;
                Ok(init(&args, &mut channels.to_parent, &mut channels.from_parent)?)
            };
            set_up().map_or_else(|error| report(&channels.errors, &error), |()| 0)
        })?;
        Ok(channels.pid.intermediate_ready(Pid::from_raw(third.as_raw_nonzero().get()))?)
    }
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
fn enter_user_and_pid_namespaces(spec: &Spec) -> Result<()> {
    let all = Namespaces::try_from(spec.linux().as_ref().and_then(|linux| linux.namespaces().as_ref()))?;
    if let Some(user) = namespaces::find(spec, LinuxNamespaceType::User) {
        all.unshare_or_setns(user).context("failed to join the user namespace")?;
        create_syscall().set_id(0.into(), 0.into())?;
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    setup::leave_session_keyring().context("failed to create a session keyring")?;
    if let Some(pid) = namespaces::find(spec, LinuxNamespaceType::Pid) {
        all.unshare_or_setns(pid).context("failed to enter the PID namespace")?;
    }
    Ok(())
}
