//! The namespaces that a process joins or creates.

use std::fs::File;
use std::io;
use std::path::Path;

use super::error::{Context, ensure};
use crate::plan::Plan;
use crate::system::privileges::{self, CLONE_NEWNS, CLONE_NEWUSER};

/// Those to join are open, since their paths cannot be opened from a user namespace.
pub struct Namespaces<'a> {
    pub user: Option<File>,
    joined: Vec<(File, i32)>,
    plan: &'a Plan,
}

impl<'a> Namespaces<'a> {
    pub fn open(plan: &'a Plan) -> io::Result<Self> {
        let opened = Self::open_paths(plan);
        // Checked afterwards, so that they cannot be those of a later process with the same PID.
        if let Some((pid, started)) = plan.init {
            ensure(start_time(pid) == Some(started), "the container is not running")?;
        }
        opened
    }

    fn open_paths(plan: &'a Plan) -> io::Result<Self> {
        let mut joined = Vec::new();
        for (path, kind) in &plan.namespaces.joined {
            joined.push((open(path)?, *kind));
        }
        Ok(Self { user: plan.namespaces.user.as_deref().map(open).transpose()?, joined, plan })
    }

    pub fn enter(&self) -> io::Result<()> {
        let mut created = self.plan.namespaces.created;
        if let Some(user) = &self.user {
            privileges::join_namespace(user, CLONE_NEWUSER).context("failed to join the user namespace")?;
            privileges::switch_user(0, 0)?;
            // The mount namespace so far belongs to the host. In this copy, the kernel also locks what was set up there.
            if self.plan.file_system.is_some() {
                created |= CLONE_NEWNS;
            }
        }

        privileges::leave_session_keyring().context("failed to create a session keyring")?;
        for (namespace, kind) in &self.joined {
            privileges::join_namespace(namespace, *kind).context("failed to enter the namespaces")?;
        }
        privileges::create_namespaces(created).context("failed to create the namespaces")?;

        if let Some(hostname) = &self.plan.namespaces.hostname {
            privileges::set_hostname(hostname).context("failed to set the hostname")?;
        }
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::open(path).context(format_args!("failed to open the namespace {path:?}"))
}

/// In clock ticks since the boot, as in `host::process::Identity`. `None` if the process has exited.
pub fn start_time(pid: i32) -> Option<u64> {
    let status = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The name in parentheses may hold any bytes.
    let after_name = status.rsplit(|byte| *byte == b')').next()?;
    let mut fields = str::from_utf8(after_name).ok()?.split_ascii_whitespace();
    if matches!(fields.next()?, "Z" | "X") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}
