//! The last steps inside the container: from its root with all capabilities to the user's command, in runc's order.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, ErrorKind, PipeWriter, Write};
use std::path::Path;

use super::command::{self, Command};
use super::error::{Context, ensure};
use super::hooks::Stage;
use crate::plan::{Filter, Hooks, Plan, Process};
use crate::system::files::{self, FileSystem, O_PATH, O_WRONLY, RESOLVE_NO_MAGICLINKS};
use crate::system::{mounts, privileges, processes};

/// It fits into any pipe, so a report never blocks.
pub const MAX_REPORT_BYTES: usize = 4096;
/// runc's exit code when the command exists but the kernel cannot execute it.
const EXEC_FAILED_CODE: i32 = 255;

/// What is left when the process is in its container.
pub struct FinalSteps<'a> {
    process: &'a Process,
    hooks: &'a Hooks,
    has_terminal: bool,
    may_set_groups: bool,
}

impl<'a> FinalSteps<'a> {
    /// Must be called while /proc is still the host's.
    pub fn new(plan: &'a Plan, has_terminal: bool) -> io::Result<Self> {
        let may_set_groups = std::fs::read("/proc/self/setgroups")?.starts_with(b"allow");
        Ok(Self { process: &plan.process, hooks: &plan.hooks, has_terminal, may_set_groups })
    }

    /// Replaces this process with the command, or reports to `errors` and exits.
    #[expect(unsafe_code, reason = "only this module knows that its last steps use no earlier descriptor")]
    pub fn execute(&self, errors: &PipeWriter) -> ! {
        let env = self.prepare();
        let last_steps =
            |closed: io::Result<()>| match closed.and(env).and_then(|env| self.drop_privileges(env)) {
                Ok(command) => {
                    // As with runc, this is a line in the container's log and not a failure to start.
                    eprintln!("{}", command.execute());
                    EXEC_FAILED_CODE
                }
                Err(error) => report(errors, &error),
            };

        // SAFETY: of what `last_steps` captures, only `errors` holds a descriptor, and that one is kept.
        unsafe { processes::finish_without_descriptors(errors, last_steps) }
    }

    /// The steps that need descriptors. Returns the command's environment.
    fn prepare(&self) -> io::Result<Vec<CString>> {
        if self.process.has_no_new_privileges {
            privileges::set_no_new_privileges()?;
        }
        if let Some(profile) = &self.process.app_armor_profile {
            apply_app_armor(profile).context("failed to apply AppArmor profile")?;
        }

        self.enter_working_directory_as_user()?;
        command::environment(self.process)
    }

    fn enter_working_directory_as_user(&self) -> io::Result<()> {
        let path = &self.process.directory;
        // A link in /proc could lead out of the container (CVE-2024-21626).
        let enter = || files::change_directory(&files::open(None, path, O_PATH, RESOLVE_NO_MAGICLINKS)?);
        let entered = enter();
        self.become_user()?;

        // An NFS volume with root squashing may be open to the user only.
        entered
            .or_else(|_| enter())
            .context(format_args!("failed to change to the working directory {path:?}"))
    }

    fn become_user(&self) -> io::Result<()> {
        let Process { uid, gid, .. } = *self.process;
        // A user namespace with a single ID denies this call, and has no other group.
        if self.may_set_groups {
            privileges::set_groups(&self.process.groups).context("failed to set the supplementary groups")?;
        }
        privileges::switch_user(uid, gid)
            .context(format_args!("failed to switch to user {uid} and group {gid}"))?;

        if self.has_terminal {
            match std::os::unix::fs::fchown(io::stdin(), Some(uid), None) {
                // The devpts of a volume can be read-only. The terminal is open already.
                Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {}
                changed => changed?,
            }
        }
        Ok(())
    }

    fn drop_privileges(&self, env: Vec<CString>) -> io::Result<Command> {
        processes::reset_signals()?;
        add_filters(&self.process.early_filters)?;
        privileges::keep_only_capabilities(self.process.capabilities)
            .context("failed to set capabilities")?;

        let command = Command::find(self.process, env)?;
        add_filters(&self.process.late_filters)?;
        // Even reading the PID for hooks is a system call, which the profile may answer by killing the process.
        if !self.hooks.start_container.is_empty() {
            Stage::StartContainer.run_inside(self.hooks)?;
        }
        Ok(command)
    }
}

/// Sends an error to the first process of the start, and returns an exit code.
pub fn report(mut errors: &PipeWriter, error: &io::Error) -> i32 {
    let mut message = error.to_string().into_bytes();
    message.truncate(MAX_REPORT_BYTES);
    if errors.write_all(&message).is_err() {
        eprintln!("{error}");
    }
    1
}

fn add_filters(filters: &[Filter]) -> io::Result<()> {
    for filter in filters {
        privileges::add_seccomp_filter(&filter.instructions, filter.flags)
            .context("failed to load the seccomp profile")?;
    }
    Ok(())
}

/// The profile takes effect with the command.
fn apply_app_armor(profile: &str) -> io::Result<()> {
    let mut attribute = open_in_proc(Path::new("/proc"), Path::new("self/attr/apparmor/exec"))?;
    attribute.write_all(format!("exec {profile}").as_bytes())
}

/// Opens a file of procfs for writing. A mount on the way to it could swallow what is written (CVE-2025-52881).
fn open_in_proc(mount_point: &Path, file: &Path) -> io::Result<File> {
    let open_below = |proc: File| {
        ensure(FileSystem::of(&proc)?.magic == files::PROC_MAGIC, "it is not a procfs")?;
        let rules = files::RESOLVE_BENEATH | files::RESOLVE_NO_XDEV | RESOLVE_NO_MAGICLINKS;
        files::open(Some(&proc), file, O_WRONLY, rules)
    };

    let in_container =
        files::open(None, mount_point, O_PATH, files::RESOLVE_NO_SYMLINKS).and_then(open_below);
    // A volume at /proc can be read-only, and a container can unmount its own.
    in_container.or_else(|_| mounts::create_detached(c"proc").and_then(open_below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_procfs_is_written_even_if_its_mount_is_unusable() {
        for mount_point in ["/proc", "/dev", "/missing"] {
            let mut name = open_in_proc(mount_point.as_ref(), "thread-self/comm".as_ref()).expect("the file");
            name.write_all(mount_point.as_bytes()).expect("it is writable");

            let written = std::fs::read_to_string("/proc/thread-self/comm").expect("the thread's name");
            assert_eq!(written.trim_end(), mount_point);
        }
    }
}
