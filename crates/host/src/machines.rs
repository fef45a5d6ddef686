//! Lightweight machines built from Linux namespaces, identified by their init process. The caller decides what runs in
//! them and how they are connected.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use rustix::process::{WaitOptions, wait};

use crate::process::{Command, Daemon, Identity, ProcessError};

const NAMESPACE_FLAGS: [&str; 5] = ["--net", "--mount", "--uts", "--pid", "--ipc"];

/// Starts a machine with `program` as its init process. It stops when init or the returned process exits. Success only
/// means that `unshare` was started.
pub fn start<A: Into<OsString>>(
    program: &Path,
    arguments: impl IntoIterator<Item = A>,
    log: &Path,
) -> Result<Identity, ProcessError> {
    let how = ["--fork", "--kill-child", "--mount-proc", "--propagation", "private", "--"];
    let words = NAMESPACE_FLAGS.into_iter().chain(how).map(OsString::from);
    let words = words.chain([program.into()]).chain(arguments.into_iter().map(Into::into));
    Daemon::new("unshare", log).args(words).spawn()
}

/// A command that runs inside a machine, in its root directory.
#[must_use]
pub fn inside<A: Into<OsString>>(first: Identity, words: impl IntoIterator<Item = A>) -> Command {
    let target = format!("--target={}", first.pid);
    let how = [target.as_str(), "--wd=/"].into_iter().chain(NAMESPACE_FLAGS).chain(["--"]);
    Command::new("nsenter").args(how).args(words)
}

/// Replaces this process with the command, keeping the terminal. Returns only on failure.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "this is the crate that starts programs")]
pub fn become_command(command: &Command) -> io::Error {
    use std::os::unix::process::CommandExt;
    std::process::Command::new(&command.program).args(&command.args).envs(&command.env).exec()
}

/// The processes whose arguments, program included, satisfy `is`. Zombies have no arguments.
pub fn find(is: impl Fn(&[String]) -> bool) -> io::Result<Vec<Identity>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        found.extend(Identity::of(pid).filter(|identity| is(&identity.arguments())));
    }
    found.sort_by_key(|identity| identity.pid);
    Ok(found)
}

/// The processes of a machine other than its init.
pub fn others_of(first: Identity) -> io::Result<Vec<Identity>> {
    let own = namespace(first, "pid");
    let mut all = find(|_| true)?;
    all.retain(|other| *other != first && own.is_some() && namespace(*other, "pid") == own);
    Ok(all)
}

/// The network namespaces of these processes, except the host's.
#[must_use]
pub fn networks_of(processes: &[Identity]) -> BTreeSet<PathBuf> {
    let mut networks: BTreeSet<PathBuf> =
        processes.iter().filter_map(|process| namespace(*process, "net")).collect();
    if let Ok(own) = std::fs::read_link("/proc/self/ns/net") {
        networks.remove(&own);
    }
    networks
}

/// The processes in these network namespaces.
pub fn in_networks(networks: &BTreeSet<PathBuf>) -> io::Result<Vec<Identity>> {
    let mut all = find(|_| true)?;
    all.retain(|process| namespace(*process, "net").is_some_and(|network| networks.contains(&network)));
    Ok(all)
}

fn namespace(process: Identity, kind: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{}/ns/{kind}", process.pid)).ok()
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
