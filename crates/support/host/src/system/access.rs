//! What this process may use: programs in `PATH`, and directories that it can write to.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use offload::PathExt;
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;

/// Searched if `PATH` is not set, as by `execvp`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";
/// With fewer free bytes, only an attempt shows whether a disk is full: root has a reserve, and btrfs estimates.
const NEARLY_FULL: u64 = 1 << 20;
/// `CAP_NET_ADMIN`: links, routes and packet rules.
const CAP_NET_ADMIN: u32 = 12;
/// `CAP_SYS_ADMIN`: mounts and namespaces.
const CAP_SYS_ADMIN: u32 = 21;

/// Whether `path` is a file that this process may execute.
#[must_use]
pub fn is_executable(path: &Path) -> bool {
    path.is_regular_file()
        && offload::in_place(|| rustix::fs::accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS)).is_ok()
}

/// The file that runs for `program`: a name with a slash is a path, and any other is searched in `PATH`.
#[must_use]
pub fn find_program(program: impl AsRef<Path>) -> Option<PathBuf> {
    search(program.as_ref(), is_executable)
}

/// A file that is where a program should be, and cannot be executed.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be executed: permission denied ({})", path.display(), self.cause())]
pub struct NotExecutable {
    path: PathBuf,
    mode: u32,
}

impl NotExecutable {
    /// The file of a program that [`find_program`] does not find; `None` if it is not installed.
    #[must_use]
    pub fn find(program: impl AsRef<Path>) -> Option<Self> {
        let path = search(program.as_ref(), |path| path.is_regular_file())?;
        Some(Self { mode: path.stat().ok()?.mode() & 0o7777, path })
    }

    fn cause(&self) -> String {
        let remedy = if self.mode & 0o111 == 0 {
            "run chmod +x on it"
        } else {
            "check its owner, and for a noexec mount"
        };
        format!("its mode is {:04o}; {remedy}", self.mode)
    }
}

fn search(program: &Path, is_wanted: fn(&Path) -> bool) -> Option<PathBuf> {
    if program.components().count() > 1 {
        return is_wanted(program).then(|| program.to_owned());
    }

    let directories = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    std::env::split_paths(&directories).map(|directory| directory.join(program)).find(|path| is_wanted(path))
}

/// Checks that this process could create entries in `directory`, without writing.
pub fn check_writable(directory: &Path) -> io::Result<()> {
    let access = Access::WRITE_OK | Access::EXEC_OK;
    Ok(offload::in_place(|| rustix::fs::accessat(CWD, directory, access, AtFlags::EACCESS))?)
}

/// Like [`check_writable`], and fails on a full disk too. It writes only if the disk looks full, and leaves nothing behind.
pub fn check_accepts_files(directory: &Path) -> io::Result<()> {
    check_writable(directory)?;
    let disk = crate::system::disk(directory)?;
    if disk.available >= NEARLY_FULL && (disk.inodes == 0 || disk.inodes_free > 0) {
        return Ok(());
    }

    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let written =
        offload::in_place(|| rustix::io::write(rustix::fs::open(directory, flags, Mode::RUSR)?, &[0]));
    match written {
        // Such a file system has no unnamed files.
        Ok(_) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process may change the network configuration.
#[must_use]
pub fn administers_network() -> bool {
    crate::system::has_capability(CAP_NET_ADMIN)
}

/// Whether this process may mount file systems and create namespaces.
#[must_use]
pub fn administers_system() -> bool {
    crate::system::has_capability(CAP_SYS_ADMIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executable_files_are_programs() {
        assert!(find_program("sh").is_some_and(|path| path.ends_with("sh")));
        assert_eq!(find_program("/bin/sh"), Some("/bin/sh".into()));
        for other in ["no-such-program", "/etc/passwd", "/bin", ""] {
            assert_eq!(find_program(other), None, "{other}");
        }
    }
}
