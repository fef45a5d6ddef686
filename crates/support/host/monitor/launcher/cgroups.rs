//! Joins the container's cgroup, which the runtime has created with its limits.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::error::Context;
use crate::plan::Plan;

const UNIFIED_ROOT: &str = "/sys/fs/cgroup";

pub fn join(plan: &Plan, scope_holder: Option<&UnixStream>) -> io::Result<()> {
    for directory in &plan.cgroups {
        let joined = match (join_directory(directory), plan.init) {
            // A container that runs systemd or Docker has created children, and only leaves take processes.
            (Err(error), Some((init, _))) if error.kind() == ErrorKind::ResourceBusy => {
                join_directory(&unified_cgroup_of(init)?.ok_or(error)?)
            }
            (joined, _) => joined,
        };
        joined.context(directory.display())?;
    }

    // The scope is no longer empty. The holder's end closes when it exits.
    if let Some(mut holder) = scope_holder {
        holder.shutdown(Shutdown::Write)?;
        holder.read_to_end(&mut Vec::new())?;
    }
    Ok(())
}

fn join_directory(directory: &Path) -> io::Result<()> {
    let open = |name| File::options().write(true).open(directory.join(name));
    // This process has one thread. Moving that alone, as cgroup v1 allows, spares a lock that stops every fork on the host.
    let mut members = match open("tasks") {
        Err(error) if error.kind() == ErrorKind::NotFound => open("cgroup.procs")?,
        tasks => tasks?,
    };
    members.write_all(b"0")
}

fn unified_cgroup_of(pid: i32) -> io::Result<Option<PathBuf>> {
    let cgroups = std::fs::read(format!("/proc/{pid}/cgroup"))?;
    let path = cgroups.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"0::/"));
    Ok(path.map(|path| Path::new(UNIFIED_ROOT).join(OsStr::from_bytes(path))))
}
