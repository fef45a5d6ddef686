//! A container's device nodes, and the rules of its device cgroup.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cri::messages::{Device, Int64Value, LinuxContainerSecurityContext};
use oci_spec::runtime::{Linux, LinuxDevice, LinuxDeviceCgroup, LinuxDeviceType};
use offload::PathExt;
use offload::fs::Metadata;

/// Entries of the host's /dev of which a container has its own.
const NOT_INHERITED: [&str; 9] =
    ["console", "fd", "mqueue", "ptmx", "pts", "shm", ".lxc", ".lxd-mounts", ".udev"];

fn rules_mut(linux: &mut Linux) -> &mut Vec<LinuxDeviceCgroup> {
    linux.resources_mut().get_or_insert_default().devices_mut().get_or_insert_default()
}

fn rule_for_all(allow: bool) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(allow).set_access(Some("rwm".to_owned()));
    rule
}

/// The OCI runtime adds /dev/null and the other standard devices.
pub fn deny_all(linux: &mut Linux) {
    *rules_mut(linux) = vec![rule_for_all(false)];
}

/// The IDs that replace those which a requested device has on the host.
#[derive(Clone, Copy, Default)]
pub struct Owner {
    uid: Option<u32>,
    gid: Option<u32>,
}

impl Owner {
    /// As with containerd's `device_ownership_from_security_context`, an ID that is 0 or not set replaces nothing.
    pub fn of(context: &LinuxContainerSecurityContext) -> Result<Self> {
        let unless_root = |id: Option<Int64Value>| match id {
            None | Some(Int64Value { value: 0 }) => Ok(None),
            Some(id) => u32::try_from(id.value).map(Some).context("invalid user or group ID"),
        };
        Ok(Self { uid: unless_root(context.run_as_user)?, gid: unless_root(context.run_as_group)? })
    }
}

pub fn add_all(linux: &mut Linux, requested: &[Device], is_privileged: bool, owner: Owner) -> Result<()> {
    *rules_mut(linux) = vec![rule_for_all(is_privileged)];
    if is_privileged {
        linux.set_devices(Some(find_below(Path::new("/dev"), "/dev".into())?));
    }

    for device in requested {
        let path = if device.container_path.is_empty() { &device.host_path } else { &device.container_path };
        let found = offload::fs::canonicalize(&device.host_path)
            .and_then(|host| find_below(&host, super::container_path(path)));
        let nodes = found.with_context(|| format!("failed to read the device {:?}", device.host_path))?;
        ensure!(!nodes.is_empty(), "{:?} is not a device node", device.host_path);
        for mut node in nodes {
            node.set_uid(owner.uid.or(node.uid()));
            node.set_gid(owner.gid.or(node.gid()));
            add(linux, node, &device.permissions)?;
        }
    }
    Ok(())
}

/// Adds a node, in place of any with its path, and allows `permissions` on it.
pub fn add(linux: &mut Linux, node: LinuxDevice, permissions: &str) -> Result<()> {
    ensure!(
        permissions.chars().all(|letter| "rwm".contains(letter)),
        "invalid device permissions {permissions:?}"
    );

    if node.typ() != LinuxDeviceType::P && !permissions.is_empty() {
        let mut rule = LinuxDeviceCgroup::from(&node);
        rule.set_access(Some(permissions.to_owned()));
        rules_mut(linux).push(rule);
    }

    let nodes = linux.devices_mut().get_or_insert_default();
    nodes.retain(|other| other.path() != node.path());
    nodes.push(node);
    Ok(())
}

/// The node at `path` for a file of the host, if that is a device.
pub fn node_like(file: &Metadata, path: PathBuf) -> Option<LinuxDevice> {
    let kind = match file.file_type() {
        kind if kind.is_block_device() => LinuxDeviceType::B,
        kind if kind.is_char_device() => LinuxDeviceType::C,
        _ => return None,
    };

    let mut node = LinuxDevice::default();
    node.set_path(path).set_typ(kind).set_file_mode(Some(file.mode() & 0o7777));
    node.set_major(rustix::fs::major(file.rdev()).into()).set_minor(rustix::fs::minor(file.rdev()).into());
    node.set_uid(Some(file.uid())).set_gid(Some(file.gid()));
    Some(node)
}

/// The device at `host_path`, or those in that directory.
fn find_below(host_path: &Path, path: PathBuf) -> io::Result<Vec<LinuxDevice>> {
    let file = host_path.lstat()?;
    if !file.is_dir() {
        return Ok(node_like(&file, path).into_iter().collect());
    }

    let mut nodes = Vec::new();
    for entry in host_path.entries()? {
        let name = entry?.file_name();
        if NOT_INHERITED.iter().any(|skipped| name == *skipped) {
            continue;
        }
        // The spec is JSON, in which containerd replaces invalid UTF-8 too.
        match find_below(&host_path.join(&name), path.join(&*name.to_string_lossy())) {
            // It was unplugged meanwhile, or this node is in a user namespace.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            found => nodes.extend(found?),
        }
    }
    Ok(nodes)
}
