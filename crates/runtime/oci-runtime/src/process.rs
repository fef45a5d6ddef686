//! The last steps inside the container: from its root with all capabilities to the user's command, in runc's order.

use std::ffi::CString;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::containers::seccomp::{FIXED_ATTRIBUTES_ANNOTATION, deny_attribute_changes};
use host::containers::setup;
use libcontainer::capabilities;
use libcontainer::container::{ContainerStatus, State};
use libcontainer::syscall::syscall::create_syscall;
use oci_spec::runtime::{Hook, Process, Spec};
use offload::PathExt;
use rustix::fs::{Access, AtFlags, CWD};

use crate::hooks::{Stage, state_inside};
use crate::seccomp::Filter;

/// It fits into any pipe, so a report never blocks.
pub const MAX_REPORT_BYTES: usize = 4096;
const MAX_PASSWD_BYTES: u64 = 10 << 20;
/// runc's exit code when the command exists but the kernel cannot execute it.
const EXEC_FAILED_CODE: i32 = 255;

/// What is left when the process is in its container.
pub struct FinalSteps<'a> {
    process: &'a Process,
    seccomp: Option<&'a Filter>,
    start_hooks: Option<&'a [Hook]>,
    state: State,
    may_set_groups: bool,
    has_fixed_attributes: bool,
}

struct Command {
    program: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl<'a> FinalSteps<'a> {
    /// Must be called while /proc is still the host's.
    pub fn new(spec: &'a Spec, state: &State, seccomp: Option<&'a Filter>) -> Result<Self> {
        Ok(Self {
            process: spec.process().as_ref().context("the spec has no process")?,
            seccomp,
            start_hooks: spec.hooks().as_ref().and_then(|hooks| hooks.start_container().as_deref()),
            state: State { status: ContainerStatus::Created, ..state.clone() },
            may_set_groups: std::fs::read("/proc/self/setgroups")?.starts_with(b"allow"),
            has_fixed_attributes: spec
                .annotations()
                .as_ref()
                .is_some_and(|all| all.contains_key(FIXED_ATTRIBUTES_ANNOTATION)),
        })
    }

    /// Replaces this process with the command, or reports to `errors` and exits.
    #[expect(unsafe_code, reason = "only this crate knows that its last steps use no earlier descriptor")]
    pub fn execute(&self, errors: &PipeWriter) -> ! {
        let env = self.prepare();
        let last_steps = |closed: io::Result<()>| {
            match closed.map_err(anyhow::Error::from).and(env).and_then(|env| self.drop_privileges(env)) {
                Ok(command) => {
                    let error = setup::execute(&command.program, &command.args, &command.env);
                    // As with runc, this is a line in the container's log and not a failure to start.
                    eprintln!("exec {}: {}", command.program.to_string_lossy(), describe(&error));
                    EXEC_FAILED_CODE
                }
                Err(error) => report(errors, &error),
            }
        };

        // SAFETY: this runs in a child of `setup::fork`, which has one thread. Of what `last_steps` captures, only
        // `errors` holds a descriptor, and that one is kept.
        unsafe { setup::finish_without_descriptors(errors, last_steps) }
    }

    /// The steps that need descriptors. Returns the command's environment.
    fn prepare(&self) -> Result<Vec<CString>> {
        if self.process.no_new_privileges() == Some(true) {
            rustix::thread::set_no_new_privs(true)?;
        }
        if let Some(profile) = self.process.apparmor_profile() {
            libcontainer::apparmor::apply_profile(profile)?;
        }

        self.enter_working_directory_as_user()?;
        self.environment().context("an environment variable contains a NUL byte")
    }

    fn enter_working_directory_as_user(&self) -> Result<()> {
        let cwd = self.process.cwd();
        // pathrs follows no link in /proc, which could lead out of the container (CVE-2024-21626).
        let root = pathrs::Root::open("/")?;
        let entered = match root.resolve(cwd) {
            Ok(directory) => rustix::process::fchdir(directory).map_err(anyhow::Error::from),
            Err(error) => Err(error.into()),
        };
        self.become_user()?;

        // An NFS volume with root squashing may be open to the user only.
        let Err(error_as_root) = entered else { return Ok(()) };
        let describe_failure = || format!("failed to change to the working directory {cwd:?}");
        let Ok(directory) = root.resolve(cwd) else { return Err(error_as_root.context(describe_failure())) };
        rustix::process::fchdir(directory).with_context(describe_failure)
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
            match std::os::unix::fs::fchown(io::stdin(), Some(user.uid()), None) {
                // The devpts of a volume can be read-only. The terminal is open already.
                Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
                changed => changed?,
            }
        }
        Ok(())
    }

    fn drop_privileges(&self, env: Vec<CString>) -> Result<Command> {
        setup::reset_signals()?;
        if self.has_fixed_attributes {
            deny_attribute_changes().context("failed to deny changes of file attributes")?;
        }

        // Without no_new_privs, loading a filter needs CAP_SYS_ADMIN. With it, the filter comes last and needs to allow less.
        let has_no_new_privileges = self.process.no_new_privileges() == Some(true);
        if !has_no_new_privileges && let Some(filter) = self.seccomp {
            filter.load()?;
        }
        let kept = self.process.capabilities().as_ref().context("the spec has no capabilities")?;
        capabilities::drop_privileges(kept, create_syscall().as_ref())
            .context("failed to set capabilities")?;

        let args = self.process.args().clone().unwrap_or_default();
        let variables = self.process.env().as_deref().unwrap_or_default();
        let program = find_program(args.first().context("no command specified")?, variables)?;
        let command = Command {
            program: CString::new(program.as_os_str().as_bytes())?,
            args: c_strings(args).context("an argument contains a NUL byte")?,
            env,
        };

        if has_no_new_privileges && let Some(filter) = self.seccomp {
            filter.load()?;
        }

        if self.start_hooks.is_some() {
            let stage = Stage { name: "startContainer", directory: None, default_env: variables };
            stage.run(self.start_hooks, &state_inside(&self.state))?;
        }
        Ok(command)
    }

    fn environment(&self) -> Option<Vec<CString>> {
        let mut variables = self.process.env().clone().unwrap_or_default();
        variables.retain(|variable| variable != "HOME=");
        let has_home = variables.iter().any(|variable| variable.starts_with("HOME="));

        let mut env = c_strings(variables)?;
        if !has_home {
            let home = home_directory(self.process.user().uid());
            env.push(CString::new([b"HOME=", home.as_deref().unwrap_or(b"/")].concat()).ok()?);
        }
        Some(env)
    }
}

/// Sends an error to the first process of the OCI runtime, and returns an exit code.
pub fn report(mut errors: &PipeWriter, error: &anyhow::Error) -> i32 {
    let mut message = format!("{error:#}").into_bytes();
    message.truncate(MAX_REPORT_BYTES);
    if errors.write_all(&message).is_err() {
        eprintln!("{error:#}");
    }
    1
}

fn c_strings(strings: Vec<String>) -> Option<Vec<CString>> {
    strings.into_iter().map(|string| CString::new(string).ok()).collect()
}

/// An error as Go prints it, which users search for and `skiff why` recognises.
fn describe(error: &io::Error) -> String {
    let message = error.to_string().to_lowercase();
    message.split(" (os error").next().unwrap_or_default().to_owned()
}

/// By the mode alone: `access` ignores the capabilities of users other than root, and `execve` checks again anyway.
fn is_executable(path: &Path) -> io::Result<bool> {
    let file = path.stat()?;
    Ok(file.is_file() && file.permissions().mode() & 0o111 != 0)
}

fn find_program(name: &str, env: &[String]) -> Result<PathBuf> {
    if name.contains('/') {
        let may_execute = is_executable(Path::new(name))
            .map_err(|error| anyhow::anyhow!("exec: {name:?}: stat {name}: {}", describe(&error)))?;
        ensure!(!Path::new(name).is_directory(), "exec: {name:?}: is a directory: permission denied");
        ensure!(may_execute, "exec: {name:?}: permission denied");
        return Ok(name.into());
    }

    let path = env.iter().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or_default();
    let mut found = None;
    for candidate in path.split(':').map(|directory| Path::new(directory).join(name)) {
        if !is_executable(&candidate).unwrap_or(false) {
            continue;
        }
        // One that this user may not run, or that is on a `noexec` mount, must not hide a later one.
        if rustix::fs::accessat(CWD, &candidate, Access::EXEC_OK, AtFlags::EACCESS).is_ok() {
            return Ok(candidate);
        }
        found.get_or_insert(candidate);
    }
    found.with_context(|| format!("exec: {name:?}: executable file not found in $PATH"))
}

/// From the container's /etc/passwd, which may be a volume, or missing.
fn home_directory(uid: u32) -> Option<Vec<u8>> {
    let flags = pathrs::flags::OpenFlags::O_RDONLY | pathrs::flags::OpenFlags::O_NONBLOCK;
    let file = pathrs::Root::open("/").ok()?.open_subpath("/etc/passwd", flags).ok()?;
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
