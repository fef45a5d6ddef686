//! Under sudo, a command for the calling user's cluster gives up root and starts again as that user. The administrator
//! of a cluster controls its nodes, so a cluster that ran as root could not safely belong to anybody else.

use std::ffi::{CString, OsString};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use host::process::Command;
use nix::unistd::{Gid, Uid, User, geteuid, initgroups, setresgid, setresuid};
use offload::PathExt;

use crate::layout;
use crate::owner::{process, user_namespace};

/// Set for the command that starts again.
const MARKER: &str = "SKIFF_CLUSTER_AFTER_SUDO";

/// The user who ran sudo.
pub struct Caller {
    pub name: String,
    uid: Uid,
    gid: Gid,
    home: PathBuf,
}

/// Whether this command was started with sudo, and has given up root.
pub fn has_dropped_root() -> bool {
    std::env::var_os(MARKER).is_some()
}

impl Caller {
    pub fn detect() -> Option<Self> {
        let number = |variable| std::env::var(variable).ok()?.parse().ok();
        let uid = Uid::from_raw(number("SUDO_UID")?);
        if !geteuid().is_root() || uid.is_root() || user_namespace::is_inside() {
            return None;
        }

        let home = match std::env::var_os("SUDO_HOME") {
            Some(home) => home.into(),
            None => User::from_uid(uid).ok()??.dir,
        };
        Some(Self {
            name: std::env::var("SUDO_USER").ok()?,
            uid,
            gid: Gid::from_raw(number("SUDO_GID")?),
            home,
        })
    }

    /// Whether the caller owns a cluster in `data_dir`, or in the default directory. It reads only names and owners.
    pub fn has_clusters(&self, data_dir: Option<&Path>) -> bool {
        let default = self.home.join(layout::ROOT_IN_HOME);
        let mut entries = std::fs::read_dir(data_dir.unwrap_or(&default)).into_iter().flatten().flatten();
        entries.any(|entry| entry.path().lstat().is_ok_and(|found| found.uid() == self.uid.as_raw()))
    }

    /// Replaces this process with the same command, run by the caller. Returns only on failure.
    pub fn take_over(&self) -> Result<()> {
        self.exec(None)
    }

    /// Whether the caller can carry out this `create`. If not, the reason is printed.
    pub fn can_create(&self) -> Result<bool> {
        process::run_in_child(&File::create("/dev/null")?, || self.exec(Some("--dry-run")))
    }

    fn exec(&self, extra_flag: Option<&str>) -> Result<()> {
        let program = std::env::current_exe().context("cannot find the running executable")?;
        let mut command = Command::new(&program)
            .args(host::process::hidden_arguments::own()?.into_iter().skip(1))
            .args(extra_flag);
        let variables: [(&str, OsString); 4] = [
            (MARKER, "1".into()),
            ("HOME", self.home.clone().into()),
            ("USER", self.name.clone().into()),
            ("XDG_RUNTIME_DIR", format!("/run/user/{}", self.uid).into()),
        ];
        command.env.extend(variables.map(|(name, value)| (name.into(), value)));

        // The user ID goes last: the other two need root.
        initgroups(&CString::new(self.name.as_str())?, self.gid)
            .and_then(|()| setresgid(self.gid, self.gid, self.gid))
            .and_then(|()| setresuid(self.uid, self.uid, self.uid))
            .with_context(|| format!("cannot become {}", self.name))?;

        Err(host::process::machines::become_command(&command))
            .with_context(|| format!("{} cannot run {}", self.name, program.display()))
    }
}
