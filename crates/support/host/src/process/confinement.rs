//! Runs a program as root on files that a weaker user controls, so that no symlink among them leads it elsewhere.
//!
//! The program sees those directories through `nosymfollow` mounts. They are in a mount namespace of its own, and so end with it.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, StatVfsMountFlags};
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::UnshareFlags;

/// `ST_NOSYMFOLLOW`, which differs from the flag of `mount`.
const REPORTED_NOSYMFOLLOW: u64 = 0x2000;

/// What a program gets. It inherits no environment variable but `PATH`, and is the first that the OOM killer takes.
#[derive(Debug, Clone)]
pub struct Confinement {
    /// Its working directory.
    pub directory: PathBuf,
    /// Mounted in this order.
    pub views: Vec<View>,
}

/// A directory in which the program follows no symlink, opens no device, and sees no further mount.
#[derive(Debug, Clone)]
pub struct View {
    /// The directory.
    pub source: PathBuf,
    /// An existing directory, where the program finds it.
    pub at: PathBuf,
    /// Whether the program may change it.
    pub is_writable: bool,
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

impl Confinement {
    #[expect(unsafe_code, reason = "std starts no program in a namespace")]
    pub(crate) fn apply(&self, command: &mut tokio::process::Command) -> io::Result<()> {
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));

        let directory = c_path(&self.directory)?;
        let mut views = Vec::new();
        for view in &self.views {
            views.push((c_path(&view.source)?, c_path(&view.at)?, view.is_writable));
        }

        let confine = move || {
            // Skiff's own score is inherited, and would have pods killed for this program's memory.
            let score = rustix::fs::open(
                c"/proc/self/oom_score_adj",
                OFlags::WRONLY | OFlags::CLOEXEC,
                Mode::empty(),
            )?;
            rustix::io::write(score, b"1000")?;

            if !views.is_empty() {
                // SAFETY: the descriptor table is not unshared.
                unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
                // As a slave, the namespace lets go of what the host unmounts meanwhile.
                rustix::mount::mount_change(
                    c"/",
                    MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
                )?;
            }
            for (source, at, is_writable) in &views {
                mount_view(source, at, *is_writable)?;
            }
            Ok(rustix::process::chdir(directory.as_c_str())?)
        };
        // SAFETY: the closure makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(confine) };
        Ok(())
    }
}

fn mount_view(source: &CStr, at: &CStr, is_writable: bool) -> io::Result<()> {
    rustix::mount::mount_bind(source, at)?;
    rustix::mount::mount_change(at, MountPropagationFlags::PRIVATE)?;

    // A user namespace refuses a remount that drops a flag, so all restrictions are set. The one for access times is kept by
    // naming none.
    let mut flags = MountFlags::BIND
        | MountFlags::NOSYMFOLLOW
        | MountFlags::NODEV
        | MountFlags::NOSUID
        | MountFlags::NOEXEC;
    if !is_writable {
        flags |= MountFlags::RDONLY;
    }
    rustix::mount::mount_remount(at, flags, c"")?;

    // Linux before 5.10 ignores the flag.
    if rustix::fs::statvfs(at)?.f_flag.contains(StatVfsMountFlags::from_bits_retain(REPORTED_NOSYMFOLLOW)) {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(libc::ENOSYS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::{Command, LinuxRunner, Runner as _};

    #[tokio::test]
    async fn a_view_shows_symlinks_and_follows_none() {
        let root = tempfile::tempdir().unwrap();
        let (volume, at) = (root.path().join("volume"), root.path().join("data"));
        for directory in [&volume, &at] {
            std::fs::create_dir(directory).unwrap();
        }
        std::fs::write(root.path().join("secret"), "secret").unwrap();
        std::fs::write(volume.join("own"), "own\n").unwrap();
        std::os::unix::fs::symlink("..", volume.join("up")).unwrap();

        let mut command =
            Command::new("sh").args(["-c", "cat data/own data/up/secret; readlink data/up; touch data/new"]);
        let views = vec![View { source: volume.clone(), at: at.clone(), is_writable: false }];
        command.confinement = Some(Confinement { directory: root.path().to_owned(), views });
        let output = LinuxRunner.output(&command).await.unwrap();

        assert_eq!(String::from_utf8_lossy(&output.stdout), "own\n..\n");
        assert!(!volume.join("new").exists());
        assert!(!at.join("own").exists(), "the mount has reached the host");
    }
}
