//! Lightweight machines built from Linux namespaces, identified by their init process. The caller decides what runs in
//! them and how they are connected.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::File;
use rustix::process::{WaitOptions, wait};
use small_code::StableSort;

use crate::process::{Command, Daemon, Identity, ProcessError};

const NAMESPACE_FLAGS: [&str; 5] = ["--net", "--mount", "--uts", "--pid", "--ipc"];

/// Starts a machine with `program` as its init process. It stops when init or the returned process exits. Success only
/// means that `unshare` was started.
pub fn start<A: Into<OsString>>(
    program: &Path,
    arguments: impl IntoIterator<Item = A>,
    log: &Path,
) -> Result<Identity, ProcessError> {
    let options = ["--fork", "--kill-child", "--mount-proc", "--propagation", "private", "--"];
    Daemon::new("unshare", log).args(NAMESPACE_FLAGS).args(options).args([program]).args(arguments).spawn()
}

/// A command that runs inside a machine, in its root directory.
#[must_use]
pub fn command_inside<A: Into<OsString>>(
    init: Identity,
    command_line: impl IntoIterator<Item = A>,
) -> Command {
    let target = format!("--target={}", init.pid);
    // Entering the mount namespace changes to its root. `--wd=/` would be the caller's root.
    let options = [target.as_str()].into_iter().chain(NAMESPACE_FLAGS).chain(["--"]);
    Command::new("nsenter").args(options).args(command_line)
}

/// Replaces this process with the command, keeping the terminal. Returns only on failure.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "this is the crate that starts programs")]
pub fn become_command(command: &Command) -> io::Error {
    use std::os::unix::process::CommandExt;
    std::process::Command::new(&command.program).args(&command.args).envs(&command.env).exec()
}

/// The processes whose arguments, program included, satisfy `matches`. Zombies have no arguments.
pub fn find_processes(matches: impl Fn(&[String]) -> bool) -> io::Result<Vec<Identity>> {
    let mut found = Vec::new();
    for entry in offload::fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if let Some(process) = Identity::of(pid)
            && matches(&process.arguments())
        {
            found.push(process);
        }
    }

    found.stable_sort_by_key(|identity| identity.pid);
    Ok(found)
}

/// The processes of a machine other than its init.
pub fn processes_besides_init(init: Identity) -> io::Result<Vec<Identity>> {
    let own = namespace(init, "pid");
    let mut all = find_processes(|_| true)?;
    all.retain(|other| *other != init && own.is_some() && namespace(*other, "pid") == own);
    Ok(all)
}

/// Network namespaces, by inode. They are held open: the kernel gives the inode of a destroyed namespace to the next new
/// one, whoever creates it.
#[derive(Debug)]
pub struct Networks(BTreeMap<u64, File>);

impl Networks {
    /// The network namespaces of those of the processes that still run, except the host's.
    pub fn of(processes: &[Identity]) -> io::Result<Networks> {
        let mut held = BTreeMap::new();
        for process in processes {
            match File::open(network_path(*process)) {
                // After an exit, the PID may be another process's.
                _ if !process.is_alive() => {}
                Ok(file) => {
                    held.insert(file.metadata()?.ino(), file);
                }
                // It is exiting.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }

        held.remove(&offload::fs::metadata("/proc/self/ns/net")?.ino());
        Ok(Networks(held))
    }

    /// The processes in these namespaces, which are then released.
    pub fn into_processes(self) -> io::Result<Vec<Identity>> {
        let mut all = find_processes(|_| true)?;
        all.retain(|process| {
            network_path(*process).stat().is_ok_and(|found| self.0.contains_key(&found.ino()))
        });
        Ok(all)
    }
}

fn network_path(process: Identity) -> PathBuf {
    format!("/proc/{}/ns/net", process.pid).into()
}

fn namespace(process: Identity, kind: &str) -> Option<PathBuf> {
    offload::fs::read_link(format!("/proc/{}/ns/{kind}", process.pid)).ok()
}

/// Sets the hostname.
pub fn set_hostname(name: &str) -> io::Result<()> {
    rustix::system::sethostname(name.as_bytes()).map_err(io::Error::from)
}

/// Reaps every exited child, of any session: processes in a machine have their own.
pub fn reap() -> io::Result<()> {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A process in a new network namespace; `None` without the privilege.
    async fn isolated(log: &Path) -> Option<Identity> {
        let process = Daemon::new("unshare", log).args(["--net", "sleep", "60"]).spawn().ok()?;
        while process.arguments().first().is_none_or(|program| program != "sleep") {
            if !process.is_alive() {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Some(process)
    }

    #[tokio::test]
    async fn a_later_network_namespace_is_not_taken_for_an_earlier_one() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let log = directory.path().join("log");
        let init = isolated(&log).await.expect("this test needs root, to create a network namespace");
        let open = || Networks::of(&[init]).expect("the namespace opens");
        assert_eq!(open().into_processes().expect("/proc is readable"), [init]);
        let networks = open();
        init.kill().expect("killed");
        init.exited().await.expect("it exits");
        let mut later = Vec::new();
        for _ in 0..10 {
            // The kernel destroys a namespace in the background.
            tokio::time::sleep(Duration::from_millis(30)).await;
            later.push(isolated(&log).await.expect("a process"));
        }
        let found = networks.into_processes().expect("/proc is readable");
        later.iter().for_each(|process| process.kill().expect("killed"));
        assert_eq!(found, []);
    }
}
