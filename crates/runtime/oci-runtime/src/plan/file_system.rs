//! The plan of a container's root: its mounts, the view of its cgroup, and its devices.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use host::containers::plan::{Device, FileSystem, Mount};
use oci_spec::runtime::{self as oci, LinuxDevice, LinuxDeviceType, LinuxNamespaceType, Spec};
use rustix::fs::FileType;

use super::mount_options::{self, is_bind};
use crate::cgroup::{self, Cgroup, Layout};
use crate::{namespaces, sysctls};

/// The file systems whose options name no path.
const VIRTUAL_FILE_SYSTEMS: [&str; 6] = ["cgroup2", "devpts", "mqueue", "proc", "sysfs", "tmpfs"];

pub fn plan(spec: &Spec, bundle: &Path, cgroup: Option<&Cgroup<'_>>) -> Result<FileSystem> {
    let linux = spec.linux().as_ref().context("the spec has no Linux section")?;
    let root = spec.root().as_ref().context("the spec has no root")?;
    let is_shared = match linux.rootfs_propagation().as_deref() {
        None | Some("rslave") => false,
        Some("rshared") => true,
        Some(other) => bail!("unsupported propagation of the root {other:?}"),
    };

    let paths = |all: &Option<Vec<String>>| all.iter().flatten().map(PathBuf::from).collect();
    let mut planned = FileSystem {
        root: bundle.join(root.path()),
        is_read_only: root.readonly() == Some(true),
        is_shared,
        mounts: Vec::new(),
        links: Vec::new(),
        devices: linux.devices().iter().flatten().map(device).collect::<Result<_>>()?,
        sysctls: sysctls::files_of(spec)?,
        read_only_paths: paths(linux.readonly_paths()),
        masked_paths: paths(linux.masked_paths()),
    };

    let requested = spec.mounts().as_deref().unwrap_or_default();
    let mut covering = requested.iter().filter(|mount| mount.typ().as_deref() != Some("cgroup"));
    // The view of the cgroup must not be set up in a volume that covers its place.
    let is_sys_replaced = covering.any(|mount| {
        Path::new(cgroup::MOUNT_POINT).starts_with(mount.destination())
            && mount_options::parse(mount).is_ok_and(|mount| is_bind(&mount))
    });
    for mount in requested {
        if mount.typ().as_deref() != Some("cgroup") {
            planned.mounts.push(mount_options::parse(mount)?);
        } else if !is_sys_replaced && let Some(cgroup) = cgroup {
            add_cgroup_view(&mut planned, spec, mount, cgroup)?;
        }
    }
    Ok(planned)
}

/// Whether the container's mount namespace must start as a copy of the host's.
///
/// Hooks run the host's programs in it. A volume with propagation must miss no mount that the host makes during the start.
/// Other file systems may name any path, and so may a device that has to be bound.
pub fn needs_host_mounts(spec: &Spec, planned: &FileSystem) -> bool {
    let is_self_contained =
        |mount: &Mount| is_bind(mount) || VIRTUAL_FILE_SYSTEMS.contains(&mount.kind.as_str());
    spec.hooks().is_some()
        || spec.linux().as_ref().is_some_and(|linux| linux.rootfs_propagation().is_some())
        || !planned.mounts.iter().all(is_self_contained)
        || !planned.devices.iter().all(|device| device.path.starts_with("/dev"))
}

/// Adds the mounts that show a container its cgroup.
fn add_cgroup_view(
    planned: &mut FileSystem,
    spec: &Spec,
    mount: &oci::Mount,
    cgroup: &Cgroup<'_>,
) -> Result<()> {
    let variant = |kind: &str, source: &Path, option: Option<&str>| {
        let mut variant = mount.clone();
        variant.set_typ(Some(kind.to_owned())).set_source(Some(source.to_owned()));
        variant.options_mut().get_or_insert_default().extend(option.map(str::to_owned));
        mount_options::parse(&variant)
    };

    let Layout::V1 { roots, links, .. } = &cgroup.layout else {
        // Outside a cgroup namespace, a new mount would reset the options of the host's.
        planned.mounts.push(match namespaces::find(spec, LinuxNamespaceType::Cgroup) {
            Some(_) => variant("cgroup2", Path::new("cgroup"), None)?,
            None => variant("bind", Path::new(cgroup::MOUNT_POINT), Some("rbind"))?,
        });
        return Ok(());
    };

    planned.mounts.push(variant("tmpfs", Path::new("tmpfs"), Some("mode=755"))?);
    for root in roots {
        let hierarchy = variant("bind", &cgroup::directory(root, cgroup.path), Some("rbind"))?;
        planned.mounts.push(Mount { destination: root.clone(), ..hierarchy });
    }
    planned.links.clone_from(links);
    Ok(())
}

fn device(device: &LinuxDevice) -> Result<Device> {
    let invalid = || format!("the device {:?} has an invalid type or number", device.path());
    let kind = match device.typ() {
        LinuxDeviceType::B => FileType::BlockDevice,
        LinuxDeviceType::C | LinuxDeviceType::U => FileType::CharacterDevice,
        LinuxDeviceType::P => FileType::Fifo,
        LinuxDeviceType::A => bail!(invalid()),
    };
    let major = u32::try_from(device.major()).with_context(invalid)?;
    let minor = u32::try_from(device.minor()).with_context(invalid)?;

    Ok(Device {
        path: device.path().clone(),
        kind: kind.as_raw_mode(),
        number: rustix::fs::makedev(major, minor),
        mode: device.file_mode().unwrap_or(0o666),
        uid: device.uid(),
        gid: device.gid(),
    })
}
