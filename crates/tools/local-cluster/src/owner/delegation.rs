//! Cgroups for an ordinary user's nodes. A command that starts nodes moves itself into a scope that the user's systemd
//! delegates. Each node then takes a child of that scope as the root of its cgroup namespace. systemd removes the scope
//! with its last process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use host::process::Identity;
use nix::sched::{CloneFlags, unshare};
use transport::retry::Backoff;

use crate::layout::Layout;

pub const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// Holds the processes outside nodes: a cgroup that enables controllers for its children may have none itself.
const COMMAND_GROUP: &str = "skiff-cluster";
/// Holds a node's processes outside pods, for the same reason.
pub const DAEMON_GROUP: &str = "daemons";
const SCOPE_TIMEOUT: Duration = Duration::from_secs(10);

fn own_cgroup() -> Result<PathBuf> {
    let membership = std::fs::read_to_string("/proc/self/cgroup")?;
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"));
    Ok(Path::new(MOUNT_POINT).join(path.unwrap_or_default()))
}

fn join_cgroup(group: &Path) -> Result<()> {
    let joined =
        std::fs::create_dir_all(group).and_then(|()| std::fs::write(group.join("cgroup.procs"), "0"));
    joined.with_context(|| format!("cannot join the cgroup {}", group.display()))
}

/// Moves this process into a new delegated scope. The error says what the user can do.
pub async fn enter_scope(layout: &Layout) -> Result<()> {
    ensure!(
        Path::new(MOUNT_POINT).join("cgroup.controllers").exists(),
        "this machine has cgroup v1; boot it with systemd.unified_cgroup_hierarchy=1"
    );

    let pid = std::process::id();
    let started = Identity::of(pid.try_into()?).context("cannot read /proc")?.started;
    let unit = format!("skiff-{}-{pid}-{started}.scope", layout.name);
    let call = format!(
        "--user call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
         StartTransientUnit ssa(sv)a(sa(sv)) {unit} fail 3 PIDs au 1 {pid} Delegate b true \
         CollectMode s inactive-or-failed 0"
    );
    host::process::run("busctl", &call.split_whitespace().collect::<Vec<_>>())
        .await
        .context("you have no systemd user session; install dbus-user-session and log in again")?;

    let deadline = tokio::time::Instant::now() + SCOPE_TIMEOUT;
    let mut backoff = Backoff::from_millis(2, 100);
    while !own_cgroup()?.ends_with(&unit) {
        ensure!(
            tokio::time::Instant::now() < deadline,
            "systemd did not start {unit}; see `journalctl --user`"
        );
        backoff.wait().await;
    }

    let scope = own_cgroup()?;
    let controllers = std::fs::read_to_string(scope.join("cgroup.controllers"))?;
    for required in ["cpu", "memory", "pids"] {
        ensure!(
            controllers.split_whitespace().any(|controller| controller == required),
            "systemd does not delegate the {required} controller; add Delegate=yes with \
             `sudo systemctl edit user@.service`, and reboot"
        );
    }

    join_cgroup(&scope.join(COMMAND_GROUP))?;
    let enable: String = controllers.split_whitespace().map(|controller| format!("+{controller} ")).collect();
    std::fs::write(scope.join("cgroup.subtree_control"), enable).context("cannot enable cgroup controllers")
}

/// Gives a node's init process its own cgroup namespace, if it was started in a delegated scope. Returns whether it was.
pub fn isolate_node(node: &str) -> Result<bool> {
    let inherited = own_cgroup()?;
    if !inherited.ends_with(COMMAND_GROUP) {
        return Ok(false);
    }

    let root = inherited.with_file_name(node);
    join_cgroup(&root)?;
    unshare(CloneFlags::CLONE_NEWCGROUP).context("cannot create a cgroup namespace")?;
    join_cgroup(&root.join(DAEMON_GROUP))?;
    Ok(true)
}

/// Whether a node has a cgroup namespace from [`isolate_node`].
pub fn is_isolated(init: Identity) -> Result<bool> {
    let of_node = std::fs::read_link(format!("/proc/{}/ns/cgroup", init.pid))?;
    Ok(of_node != std::fs::read_link("/proc/self/ns/cgroup")?)
}
