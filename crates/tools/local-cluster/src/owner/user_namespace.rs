//! The user namespace of an ordinary user's cluster. The user is root in it, and the user's subordinate IDs are the other
//! users of containers. A command enters it first, and then does the same as for root's clusters.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{User, getegid, geteuid};
use rustix::process::{Pid, Signal, WaitOptions};

use crate::layout::Layout;
use crate::owner::process;

/// How long the child that holds a new namespace outlives a parent that was killed.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether this process is in a user namespace other than the initial one.
pub fn is_inside() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map");
    map.is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Whether this process can run nodes without entering a user namespace.
pub fn is_privileged() -> bool {
    host::system::access::administers_system() && host::system::access::administers_network()
}

/// Enters the namespace of the cluster's processes, or a new one if none runs. The process must have a single thread.
pub fn enter(layout: &Layout) -> Result<()> {
    if is_privileged() {
        return Ok(());
    }
    if geteuid().is_root() {
        bail!(
            "skiff cluster needs root with CAP_SYS_ADMIN and CAP_NET_ADMIN, or an ordinary user; run the container as privileged"
        );
    }

    let running = process::find_of_cluster(layout)?;
    let namespace = match running.iter().find_map(|process| open_namespace(process.pid).ok()) {
        Some(namespace) => namespace,
        None => create()?,
    };
    setns(namespace, CloneFlags::CLONE_NEWUSER).context("cannot enter the cluster's user namespace")
}

fn open_namespace(pid: i32) -> std::io::Result<File> {
    File::open(format!("/proc/{pid}/ns/user"))
}

/// A child creates the namespace, because only a process outside it may map subordinate IDs.
fn create() -> Result<File> {
    let (mut parent_end, mut child_end) = UnixStream::pair()?;
    child_end.set_read_timeout(Some(HOLDER_TIMEOUT))?;
    let holder = host::containers::setup::fork(move || {
        // AppArmor permits the first step, and withholds the capability for the second.
        let created = unshare(CloneFlags::CLONE_NEWUSER).and_then(|()| unshare(CloneFlags::CLONE_NEWNS));
        let reported = child_end.write_all(&[u8::from(created.is_ok())]);
        i32::from(reported.and_then(|()| child_end.read_exact(&mut [0])).is_err())
    })?;

    let namespace = map_ids(holder, &mut parent_end);
    rustix::process::kill_process(holder, Signal::KILL)?;
    rustix::process::waitpid(Some(holder), WaitOptions::empty())?;
    namespace
}

fn map_ids(holder: Pid, report: &mut UnixStream) -> Result<File> {
    let mut is_created = [0];
    report.read_exact(&mut is_created)?;
    if is_created == [0] {
        let remedy = restriction_remedy(|name| host::system::tunables::sysctl(name).ok());
        bail!("this machine does not let you use user namespaces; {remedy}, or run skiff cluster with sudo");
    }

    let pid = holder.as_raw_nonzero().get();
    match SubordinateIds::find() {
        Ok(ids) => {
            map_range("newuidmap", pid, geteuid().as_raw(), ids.users)?;
            map_range("newgidmap", pid, getegid().as_raw(), ids.groups)?;
        }
        // `create` tells the user what that means.
        Err(_) => map_single_id(pid).context("cannot map your user ID into a user namespace")?,
    }
    Ok(open_namespace(pid)?)
}

fn restriction_remedy(sysctl: impl Fn(&str) -> Option<i64>) -> &'static str {
    if sysctl("user/max_user_namespaces") == Some(0) {
        "run `sudo sysctl user.max_user_namespaces=10000`"
    } else if sysctl("kernel/unprivileged_userns_clone") == Some(0) {
        "run `sudo sysctl kernel.unprivileged_userns_clone=1`"
    } else if sysctl("kernel/apparmor_restrict_unprivileged_userns") == Some(1) {
        "give skiff an AppArmor profile with `userns` (see \"Local clusters\" in the manual)"
    } else {
        "leave the container or sandbox that forbids them"
    }
}

fn map_range(program: &str, pid: i32, own_id: u32, range: IdRange) -> Result<()> {
    let line = format!("{pid} 0 {own_id} 1 1 {} {}", range.first, range.count);
    let arguments: Vec<&str> = line.split(' ').collect();
    process::block_on(async {
        let mapped = host::process::run(program, &arguments).await;
        mapped.map(drop).context("cannot map your subordinate IDs; check /etc/subuid and /etc/subgid")
    })
}

fn map_single_id(pid: i32) -> std::io::Result<()> {
    std::fs::write(format!("/proc/{pid}/uid_map"), format!("0 {} 1", geteuid()))?;
    std::fs::write(format!("/proc/{pid}/setgroups"), "deny")?;
    std::fs::write(format!("/proc/{pid}/gid_map"), format!("0 {} 1", getegid()))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IdRange {
    first: u32,
    count: u32,
}

pub struct SubordinateIds {
    users: IdRange,
    groups: IdRange,
}

impl SubordinateIds {
    /// This user's ranges. The error says how to get them.
    pub fn find() -> Result<Self> {
        let uid = geteuid().to_string();
        // Accounts of a directory service are not in /etc/passwd. newuidmap verifies the name.
        let account = User::from_uid(geteuid()).ok().flatten().map(|user| user.name);
        let name = account.or_else(|| std::env::var("USER").ok()).unwrap_or_else(|| uid.clone());

        let range_in = |file: &str| {
            first_range(&std::fs::read_to_string(file).unwrap_or_default(), [&name, &uid]).with_context(
                || {
                    format!(
                        "you have no subordinate IDs in {file}; add an unused range, as in \
                     `sudo usermod --add-subuids 1000000-1065535 --add-subgids 1000000-1065535 {name}`"
                    )
                },
            )
        };
        let ids = Self { users: range_in("/etc/subuid")?, groups: range_in("/etc/subgid")? };

        for program in ["newuidmap", "newgidmap"] {
            host::system::access::find_program(program).with_context(|| {
                format!(
                    "{program} is missing; install it as root ({})",
                    host::system::distribution::install_command("uidmap")
                )
            })?;
        }
        Ok(ids)
    }
}

fn first_range(text: &str, owners: [&str; 2]) -> Option<IdRange> {
    text.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        if !owners.contains(&fields.next()?) {
            return None;
        }
        let range = IdRange { first: fields.next()?.parse().ok()?, count: fields.next()?.parse().ok()? };
        (range.count > 0).then_some(range)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_found_by_name_or_id() {
        let text = "# comment\nanna:1:2\nann:x\nann:5:0\nann:100000:65536\n1001:7:8\n";
        assert_eq!(first_range(text, ["ann", "1000"]), Some(IdRange { first: 100_000, count: 65536 }));
        assert_eq!(first_range(text, ["bo", "1001"]), Some(IdRange { first: 7, count: 8 }));
        assert_eq!(first_range(text, ["cy", "1002"]), None);
    }

    #[test]
    fn each_restriction_has_its_remedy() {
        for (setting, value, remedy) in [
            ("user/max_user_namespaces", 0, "max_user_namespaces="),
            ("kernel/unprivileged_userns_clone", 0, "userns_clone=1"),
            ("kernel/apparmor_restrict_unprivileged_userns", 1, "AppArmor"),
            ("kernel/apparmor_restrict_unprivileged_userns", 0, "sandbox"),
        ] {
            assert!(
                restriction_remedy(|name| (name == setting).then_some(value)).contains(remedy),
                "{setting}"
            );
        }
    }
}
