//! Finds and releases the network namespaces and IP addresses that containerd forgets if it exits during RunPodSandbox.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cri::messages::GetContainerRequest;
use host::mount::LinuxMounts;
use host::network::links::{self, RouteSocket};
use host::process;
use node_files::files;
use offload::PathExt;
use tracing::warn;

use super::Layout;
use crate::daemon::DaemonError;

/// Where containerd mounts the network namespaces of sandboxes, beside those of other programs.
const SHARED_NAMESPACES: &str = "/var/run/netns";

/// What an earlier containerd may have leaked.
pub(crate) struct SandboxNetworks {
    /// Namespaces without a process. A live sandbox has one.
    namespaces: Vec<PathBuf>,
    /// The IPAM plugin's allocation files, and their contents.
    addresses: BTreeMap<PathBuf, String>,
}

impl SandboxNetworks {
    /// Lists what is known to be this node's. If containerd runs, that includes the sandboxes that it is creating.
    pub(super) fn read(layout: &Layout) -> io::Result<Self> {
        let mut namespaces = files::list(&layout.network_namespaces())?;
        let shared = files::list(Path::new(SHARED_NAMESPACES))?;
        namespaces.extend(shared.into_iter().filter(|path| has_own_address(path, layout)));

        Ok(Self { namespaces: without_processes(namespaces)?, addresses: read_allocations(layout)? })
    }

    /// Lists what is older than the running containerd, and includes the namespaces that never got a network.
    ///
    /// containerd records a namespace only after creating it, so nothing tells whose those are. Another runtime may be about
    /// to set one up, so the caller must look twice.
    pub(super) fn read_older_than(layout: &Layout, containerd_start: SystemTime) -> io::Result<Self> {
        let mut networks = Self::read(layout)?;

        let mut shared = files::list(Path::new(SHARED_NAMESPACES))?;
        shared.retain(|path| is_named_by_containerd(path));
        for path in without_processes(shared)? {
            if is_empty(&path)? {
                networks.namespaces.push(path);
            }
        }

        for path in std::mem::take(&mut networks.namespaces) {
            if is_older(&path, containerd_start) && !has_running_plugin(&path)? {
                networks.namespaces.push(path);
            }
        }
        networks.addresses.retain(|path, _| is_older(path, containerd_start));
        Ok(networks)
    }

    /// Keeps only what `earlier` has too.
    pub(super) fn intersect(&mut self, earlier: &Self) {
        self.namespaces.retain(|path| earlier.namespaces.contains(path));
        self.addresses.retain(|path, contents| earlier.addresses.get(path) == Some(contents));
    }

    /// Removes the namespaces, and releases the addresses that belong to no sandbox.
    pub(crate) async fn release_leaked(self, client: &cri::Client) -> Result<(), DaemonError> {
        for path in &self.namespaces {
            warn!(path = %path.display(), "removing a leaked network namespace");
            host::mount::unmount_under(&LinuxMounts, path).map_err(DaemonError::file(path))?;
            files::remove_file(path).map_err(DaemonError::file(path))?;
        }

        for (path, contents) in self.addresses {
            let id = contents.lines().next().unwrap_or_default().trim().to_owned();
            match client.get_container(GetContainerRequest { id }).await {
                Ok(_) => continue,
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
            }

            // The address may have been reallocated to a sandbox that containerd does not list yet.
            if offload::fs::read_to_string(&path).is_ok_and(|now| now == contents) {
                warn!(path = %path.display(), "releasing a leaked pod IP address");
                files::remove_file(&path).map_err(DaemonError::file(&path))?;
            }
        }
        Ok(())
    }
}

fn read_allocations(layout: &Layout) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut allocations = BTreeMap::new();
    for path in files::list(&layout.ipam_dir())? {
        if file_name(&path).parse::<IpAddr>().is_err() {
            continue;
        }
        match offload::fs::read_to_string(&path) {
            Ok(contents) => allocations.insert(path, contents),
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
    }
    Ok(allocations)
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The modification time of a mounted namespace is that of its mount.
fn is_older(path: &Path, time: SystemTime) -> bool {
    path.stat().and_then(|metadata| metadata.modified()).is_ok_and(|modified| modified < time)
}

/// Leaves out the namespaces in which a process runs.
fn without_processes(mut namespaces: Vec<PathBuf>) -> io::Result<Vec<PathBuf>> {
    let mut used = BTreeSet::new();
    for process in process::all()? {
        // The process may have exited.
        if let Ok(namespace) = offload::fs::metadata(format!("/proc/{}/ns/net", process.pid)) {
            used.insert(namespace.ino());
        }
    }

    namespaces.retain(|path| path.stat().is_ok_and(|namespace| !used.contains(&namespace.ino())));
    Ok(namespaces)
}

/// Opens a socket in a network namespace. Fails with `InvalidInput` if the file is only a mount point.
fn open_route_socket(path: &Path) -> io::Result<RouteSocket> {
    let namespace = offload::fs::File::open(path)?;
    links::in_namespace(&namespace, RouteSocket::open)?.map_err(io::Error::other)
}

/// Whether a network namespace is a sandbox's with an address that this node allocated.
fn has_own_address(path: &Path, layout: &Layout) -> bool {
    if !file_name(path).starts_with("cni-") {
        return false;
    }

    let Ok(socket) = open_route_socket(path) else { return false };
    let Ok(addresses) = socket.global_addresses("eth0") else { return false };
    addresses.iter().any(|address| layout.ipam_dir().join(address.addr().to_string()).is_present())
}

/// containerd's names are `cni-` and a random UUID.
fn is_named_by_containerd(path: &Path) -> bool {
    let Some(uuid) = file_name(path).strip_prefix("cni-") else { return false };
    let is_hexadecimal = uuid.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    is_hexadecimal && uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12])
}

/// Whether a namespace has no network, or was never mounted on its file.
fn is_empty(path: &Path) -> io::Result<bool> {
    match open_route_socket(path) {
        Ok(socket) => {
            // Kernel modules add links such as `tunl0` to every namespace, but leave them down.
            let links = socket.links_that_are_up().map_err(io::Error::other)?;
            Ok(links.iter().all(|name| name == "lo"))
        }
        // Removing the file would also unmount it in every other mount namespace.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            Ok(!any_process_names(path, "mountinfo")?)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// A CNI plugin may take minutes. It has the namespace's path in `CNI_NETNS`.
fn has_running_plugin(path: &Path) -> io::Result<bool> {
    any_process_names(path, "environ")
}

/// Whether `/proc/PID/{proc_file}` of any process contains the namespace's name.
fn any_process_names(path: &Path, proc_file: &str) -> io::Result<bool> {
    for process in process::all()? {
        // The process may have exited.
        let Ok(contents) = offload::fs::read(format!("/proc/{}/{proc_file}", process.pid)) else { continue };
        if String::from_utf8_lossy(&contents).contains(file_name(path)) {
            return Ok(true);
        }
    }
    Ok(false)
}
