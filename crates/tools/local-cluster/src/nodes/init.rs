//! PID 1 of a node: sets up its mounts, reports the result, and then reaps zombies. The node's processes terminate with
//! it.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::FutureExt;
use host::mount::{LinuxMounts, Mounts};
use host::network::links::{self, Change};
use tokio::signal::unix::{SignalKind, signal};
use transport::reservation::DetachedListener;

use crate::layout::{Layout, PROGRAM, RESOLVER};
use crate::network::{proxy, registry};
use crate::nodes::{environment, node_root};
use crate::owner::process;

/// The file in which it reports `PREPARED` or an error.
pub const STATE: &str = "state";
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Reported when the node is set up.
pub const PREPARED: &str = "prepared";

pub fn run(directory: &Path, node: &str) -> Result<()> {
    let layout = Layout::at(directory)?;
    let own = layout.node(node);
    // The mounts may hide the directory's path.
    let handle = File::open(&own).with_context(|| format!("cannot open {}", own.display()))?;
    let switch = layout.description()?.subnet.switch();

    let prepared = prepare(&layout, node);
    let report = match &prepared {
        Ok(_) => PREPARED.to_owned(),
        Err(error) => format!("{error:#}"),
    };
    let state = path_of(&handle).join(STATE);
    host::files::write_atomic(&state, report.as_bytes(), 0o600)
        .context("cannot write the node's state file")?;
    // Through /proc, it would lead out of the node's root.
    drop(handle);

    let registry_listener = prepared?;
    process::block_on(async {
        tokio::try_join!(reap_children(), forward_to_registry(registry_listener, switch)).map(drop)
    })
}

async fn reap_children() -> Result<()> {
    let mut child_exits = signal(SignalKind::child()).context("cannot listen for SIGCHLD")?;
    loop {
        host::process::machines::reap().context("cannot reap child processes")?;
        child_exits.recv().await;
    }
}

/// Makes `localhost:PORT/IMAGE` mean the same on the node as on this machine, with any runtime and no configuration.
async fn forward_to_registry(listener: Option<DetachedListener>, switch: Ipv4Addr) -> Result<()> {
    let Some(listener) = listener else { return Ok(()) };
    let forward = |client| {
        proxy::forward(client, vec![(switch, registry::BRIDGE_PORT).into()], REGISTRY_TIMEOUT).boxed()
    };
    match proxy::serve(listener.attach()?, proxy::MAX_CONNECTIONS, forward).await {}
}

/// Returns the node's socket for the registry, if the cluster has one.
fn prepare(layout: &Layout, node: &str) -> Result<Option<DetachedListener>> {
    let description = layout.description()?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if description.is_first_format() {
        mount_over_shared_root(layout, node)?;
    } else {
        node_root::enter(layout, node)?;
    }

    // For `mountPropagation`. The mounts were private until now, so nothing propagates to the host.
    host::mount::make_all_shared().context("cannot make the node's mounts shared")?;
    host::process::machines::set_hostname(node).context("cannot set the node's hostname")?;

    let Some(port) = description.registry_port else { return Ok(None) };
    process::block_on(async { Ok(links::apply([Change::SetUp("lo".into())]).await?) })?;
    proxy::listen((Ipv4Addr::LOCALHOST, port).into()).map(Some)
}

/// A path to an open directory that works after a mount has hidden the directory.
fn path_of(handle: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

/// Points resolv.conf at the switch, since this machine's name servers may be unreachable from a node.
fn use_switch_dns(mounts: &LinuxMounts, resolv_conf: &str) -> std::io::Result<()> {
    let generated = Path::new("/run/skiff/resolv.conf");
    std::fs::write(generated, resolv_conf)?;

    let mount_point = Path::new(RESOLVER);
    if !mount_point.exists() {
        // It is a symlink into a directory that the node has its own copy of.
        let link_target = Path::new("/etc").join(std::fs::read_link(mount_point)?);
        if let Some(directory) = link_target.parent() {
            std::fs::create_dir_all(directory)?;
        }
        File::create(link_target)?;
    }
    mounts.bind(generated, mount_point)
}

/// A node of format 1 keeps this machine's root, where its pods may have data. Only /var/lib, /var/log, /run and /tmp are its own.
fn mount_over_shared_root(layout: &Layout, node: &str) -> Result<()> {
    let mounts = LinuxMounts;
    // The cluster's directory may be below any of these mounts, so everything in it is opened first.
    let description = layout.description()?;
    let resolv_conf = environment::render_resolv_conf(&description);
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
        let failed = || format!("cannot mount {empty}");
        mounts.tmpfs(Path::new(empty), None).with_context(failed)?;
        host::files::set_mode(Path::new(empty), mode).with_context(failed)?;
    }

    let program = Path::new(PROGRAM);
    std::fs::create_dir_all(program.parent().unwrap_or(program)).context("cannot create /run/skiff")?;
    File::create(program).with_context(|| format!("cannot create {PROGRAM}"))?;
    // The binary's original path may be hidden by now.
    mounts.bind(Path::new("/proc/self/exe"), program).with_context(|| format!("cannot mount {PROGRAM}"))?;

    if description.internet {
        use_switch_dns(&mounts, &resolv_conf).with_context(|| format!("cannot mount {RESOLVER}"))?;
    }
    Ok(())
}
