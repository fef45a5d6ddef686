//! PID 1 of a node: sets up its mounts, reports the result, and then reaps zombies. The node's processes terminate with
//! it.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use host::mount::{LinuxMounts, Mounts};

use crate::layout::{Layout, PROGRAM, SWITCH};

/// The file in which it reports `PREPARED` or an error.
pub const STATE: &str = "state";
pub const RESOLVER: &str = "/etc/resolv.conf";
/// Reported when the node is set up.
pub const PREPARED: &str = "prepared";

pub fn run(directory: &Path, node: &str) -> Result<()> {
    let layout = Layout::at(directory)?;
    let own = layout.node(node);
    // The mounts may hide the directory's path.
    let handle = File::open(&own).with_context(|| format!("cannot open {}", own.display()))?;
    let prepared = prepare(&layout, node);
    let report = match &prepared {
        Ok(()) => PREPARED.to_owned(),
        Err(error) => format!("{error:#}"),
    };
    let state = path_of(&handle).join(STATE);
    host::files::write_atomic(&state, report.as_bytes(), 0o600)
        .context("cannot write the node's state file")?;
    prepared?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the async runtime")?.block_on(async {
        use tokio::signal::unix::{SignalKind, signal};
        let mut child_exits = signal(SignalKind::child()).context("cannot listen for SIGCHLD")?;
        loop {
            host::machines::reap().context("cannot reap child processes")?;
            child_exits.recv().await;
        }
    })
}

/// A path to an open directory that works after a mount has hidden the directory.
fn path_of(handle: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

/// Points resolv.conf at the switch, since this machine's name servers may be unreachable from a node.
fn use_switch_dns(mounts: &LinuxMounts) -> std::io::Result<()> {
    let generated = Path::new("/run/skiff/resolv.conf");
    std::fs::write(generated, format!("nameserver {SWITCH}\n"))?;
    let mount_point = Path::new(RESOLVER);
    if !mount_point.exists() {
        // It is a symlink into a directory that the node has its own copy of.
        let link_target = Path::new("/etc").join(std::fs::read_link(mount_point)?);
        link_target.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        File::create(link_target)?;
    }
    mounts.bind(generated, mount_point)
}

/// Mounts the node's own directories: /var/lib and /var/log persist, /run and /tmp do not.
fn prepare(layout: &Layout, node: &str) -> Result<()> {
    let mounts = LinuxMounts;
    // The cluster's directory may be below any of these mounts, so everything in it is opened first.
    let internet = layout.description()?.internet;
    let open = |own: PathBuf| {
        let opened = std::fs::create_dir_all(&own).and_then(|()| File::open(&own));
        opened.with_context(|| format!("cannot create {}", own.display()))
    };
    let persistent =
        [(open(layout.var_lib(node))?, "/var/lib"), (open(layout.node(node).join("var-log"))?, "/var/log")];
    for (own, mount_point) in persistent {
        mounts
            .bind(&path_of(&own), Path::new(mount_point))
            .with_context(|| format!("cannot mount {mount_point}"))?;
    }
    // The modes of an ordinary machine, which pods with a hostPath volume rely on.
    for (empty, mode) in [("/run", 0o755), ("/tmp", 0o1777)] {
        let mounted = mounts.tmpfs(Path::new(empty), None);
        let mounted = mounted.and_then(|()| host::files::set_mode(Path::new(empty), mode));
        mounted.with_context(|| format!("cannot mount {empty}"))?;
    }
    let program = Path::new(PROGRAM);
    std::fs::create_dir_all(program.parent().unwrap_or(program)).context("cannot create /run/skiff")?;
    File::create(program).with_context(|| format!("cannot create {PROGRAM}"))?;
    // The binary's original path may be hidden by now.
    mounts.bind(Path::new("/proc/self/exe"), program).with_context(|| format!("cannot mount {PROGRAM}"))?;
    if internet {
        use_switch_dns(&mounts).with_context(|| format!("cannot mount {RESOLVER}"))?;
    }
    // For `mountPropagation`. The mounts were private until now, so nothing propagates to the host.
    host::mount::make_all_shared().context("cannot make the node's mounts shared")?;
    host::machines::set_hostname(node).context("cannot set the node's hostname")
}
