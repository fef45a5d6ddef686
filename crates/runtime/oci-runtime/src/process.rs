//! The last steps inside the container: from its root with all capabilities to the user's command, in runc's order.

use std::ffi::CString;
use std::fs::Permissions;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use host::containers::setup;
use libcontainer::capabilities;
use libcontainer::container::State;
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use oci_spec::runtime::{Hook, LinuxSeccomp, Process, Spec, User};

use crate::mounts::RemainingSteps;
use crate::seccomp;

const MAX_PASSWD_BYTES: u64 = 10 << 20;
/// runc's exit code when the command exists but the kernel cannot execute it.
const EXEC_FAILED_CODE: i32 = 255;

/// What libcontainer calls when the container is set up.
#[derive(Clone)]
pub struct FinalSteps {
    process: Process,
    seccomp: Option<LinuxSeccomp>,
    start_hooks: Option<Vec<Hook>>,
    state: State,
    /// `None` for an exec.
    mounts: Option<RemainingSteps>,
    may_set_groups: bool,
    errors: Rc<PipeWriter>,
}

struct Command {
    program: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl FinalSteps {
    /// Takes out of `spec` what these steps do in libcontainer's place.
    pub fn take_from(
        spec: &mut Spec,
        state: State,
        mounts: Option<RemainingSteps>,
        errors: PipeWriter,
    ) -> Result<Self> {
        let remaining = spec.process_mut().as_mut().context("the spec has no process")?;
        let process = remaining.clone();
        remaining.set_user(User::default()).set_capabilities(None).set_cwd("/".into());
        // Without HOME, libcontainer asks the C library, which would load NSS plugins from the image.
        remaining.set_env(Some(vec!["HOME=/".to_owned()]));
        Ok(Self {
            process,
            seccomp: spec.linux_mut().as_mut().and_then(|linux| linux.seccomp_mut().take()),
            start_hooks: spec.hooks_mut().as_mut().and_then(|hooks| hooks.start_container_mut().take()),
            state,
            mounts,
            may_set_groups: std::fs::read("/proc/self/setgroups")?.starts_with(b"allow"),
            errors: Rc::new(errors),
        })
    }

    fn finish_file_system(&self) -> Result<()> {
        let cwd = self.process.cwd();
        // pathrs follows no link in /proc, which could lead out of the container (CVE-2024-21626).
        let root = pathrs::Root::open("/")?;
        let directory = match &self.mounts {
            Some(mounts) => {
                mounts.finish()?;
                root.mkdir_all(cwd, &Permissions::from_mode(0o755))
            }
            None => root.resolve(cwd),
        };
        let entered =
            directory.map_err(anyhow::Error::from).and_then(|found| Ok(rustix::process::fchdir(found)?));
        self.become_user()?;
        // An NFS volume with root squashing may be open to the user only.
        if let Err(error) = entered {
            let as_user =
                root.resolve(cwd).map_err(|_| error).and_then(|found| Ok(rustix::process::fchdir(found)?));
            as_user.with_context(|| format!("failed to change to the working directory {cwd:?}"))?;
        }
        Ok(())
    }

    fn become_user(&self) -> Result<()> {
        let user = self.process.user();
        let system = create_syscall();
        let groups: Vec<_> = user.additional_gids().iter().flatten().map(|gid| (*gid).into()).collect();
        // A user namespace with a single ID denies this call, and has no other group.
        if self.may_set_groups {
            system.set_groups(&groups).context("failed to set the supplementary groups")?;
        }
        system
            .set_id(user.uid().into(), user.gid().into())
            .with_context(|| format!("failed to switch to user {} and group {}", user.uid(), user.gid()))?;
        // Changing the user resets this to the sysctl fs.suid_dumpable.
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
        capabilities::reset_effective(system.as_ref())?;
        if self.process.terminal() == Some(true) {
            std::os::unix::fs::fchown(io::stdin(), Some(user.uid()), None)?;
        }
        Ok(())
    }

    fn drop_privileges(&self, env: Vec<String>) -> Result<Command> {
        setup::reset_signals()?;
        let load_seccomp = || self.seccomp.as_ref().map_or(Ok(()), seccomp::load);
        // Without no_new_privs, loading a filter needs CAP_SYS_ADMIN. With it, the filter comes last and needs to allow less.
        let has_no_new_privileges = self.process.no_new_privileges() == Some(true);
        if !has_no_new_privileges {
            load_seccomp()?;
        }
        let kept = self.process.capabilities().as_ref().context("the spec has no capabilities")?;
        capabilities::drop_privileges(kept, create_syscall().as_ref())
            .context("failed to set capabilities")?;
        let args = self.process.args().clone().unwrap_or_default();
        let program = find_program(args.first().context("no command specified")?, &env)?;
        let command = Command {
            program: CString::new(program.as_os_str().as_bytes())?,
            args: c_strings(args).context("an argument contains a NUL byte")?,
            env: c_strings(env).context("an environment variable contains a NUL byte")?,
        };
        if has_no_new_privileges {
            load_seccomp()?;
        }
        libcontainer::hooks::run_hooks(self.start_hooks.as_ref(), Some(&self.state), None, None, None)?;
        Ok(command)
    }

    fn environment(&self) -> Vec<String> {
        let mut env = self.process.env().clone().unwrap_or_default();
        env.retain(|variable| variable != "HOME=");
        if !env.iter().any(|variable| variable.starts_with("HOME=")) {
            let home = home_directory(self.process.user().uid());
            env.push(format!("HOME={}", home.as_deref().unwrap_or("/")));
        }
        env
    }
}

impl Executor for FinalSteps {
    /// The command is looked up later, with the user's permissions.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        Ok(())
    }

    fn exec(&self, _: &Spec) -> Result<(), ExecutorError> {
        let env = self.finish_file_system().map(|()| self.environment());
        setup::finish_without_descriptors(&self.errors, |closed| {
            match closed.map_err(anyhow::Error::from).and(env).and_then(|env| self.drop_privileges(env)) {
                Ok(command) => {
                    let error = setup::execute(&command.program, &command.args, &command.env);
                    // As with runc, this is a line in the container's log and not a failure to start.
                    eprintln!("exec {}: {}", command.program.to_string_lossy(), describe(&error));
                    EXEC_FAILED_CODE
                }
                Err(error) => report(&self.errors, &error),
            }
        })
    }
}

/// Sends an error to the first process of the OCI runtime, and returns an exit code.
pub fn report(mut errors: &PipeWriter, error: &anyhow::Error) -> i32 {
    if errors.write_all(format!("{error:#}").as_bytes()).is_err() {
        eprintln!("{error:#}");
    }
    1
}

fn c_strings(strings: Vec<String>) -> Option<Vec<CString>> {
    strings.into_iter().map(|string| CString::new(string).ok()).collect()
}

/// An error in Go's words, which users search for and `skiff why` recognises.
fn describe(error: &io::Error) -> String {
    let message = error.to_string().to_lowercase();
    message.split(" (os error").next().unwrap_or_default().to_owned()
}

fn find_program(name: &str, env: &[String]) -> Result<PathBuf> {
    // By the mode alone: `access` ignores the capabilities of users other than root, and `execve` has the last word.
    let is_executable =
        |path: &Path| path.metadata().map(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    if name.contains('/') {
        let found = is_executable(Path::new(name));
        let found =
            found.map_err(|error| anyhow::anyhow!("exec: {name:?}: stat {name}: {}", describe(&error)))?;
        ensure!(found, "exec: {name:?}: permission denied");
        return Ok(name.into());
    }
    let path = env.iter().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or_default();
    let mut candidates = path.split(':').map(|directory| Path::new(directory).join(name));
    let found = candidates.find(|candidate| is_executable(candidate).unwrap_or(false));
    found.with_context(|| format!("exec: {name:?}: executable file not found in $PATH"))
}

/// From the container's /etc/passwd, which may be a volume, or missing.
fn home_directory(uid: u32) -> Option<String> {
    let flags = pathrs::flags::OpenFlags::O_RDONLY | pathrs::flags::OpenFlags::O_NONBLOCK;
    let file = pathrs::Root::open("/").ok()?.open_subpath("/etc/passwd", flags).ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_PASSWD_BYTES).read_to_end(&mut bytes).ok()?;
    String::from_utf8_lossy(&bytes).lines().find_map(|line| {
        let fields: Vec<_> = line.trim().split(':').collect();
        (fields.get(2)?.parse() == Ok(uid)).then_some((*fields.get(5)?).to_owned())
    })
}
