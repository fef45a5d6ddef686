//! A container's cgroup. Its path in the spec is absolute, and ends in `.scope` if systemd is to create it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, bail};
use host::cgroup::{Hierarchy, Limits};
use host::containers::device_filter::{self, AllowedDevice, DeviceKind};
use libcgroups::common::{CgroupManager, ControllerOpt};
use libcgroups::v2::manager::Manager;
use oci_spec::runtime::{LinuxDeviceType, LinuxResources, Spec};

mod v1;

/// Where the hierarchies are.
pub const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The character devices that runc allows every container: null, zero, full, random, urandom, tty, ptmx and tun.
const STANDARD_DEVICES: [(i32, i32); 8] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (10, 200)];
const PSEUDO_TERMINAL_MAJOR: i32 = 136;

pub(crate) fn is_unified() -> bool {
    Path::new(MOUNT_POINT).join("cgroup.controllers").exists()
}

/// The root of each hierarchy. They are listed once, since this process lives for one start.
pub(crate) fn hierarchies() -> io::Result<Vec<PathBuf>> {
    static ROOTS: OnceLock<Vec<PathBuf>> = OnceLock::new();

    if let Some(roots) = ROOTS.get() {
        return Ok(roots.clone());
    }
    let roots = list_hierarchies()?;
    Ok(ROOTS.get_or_init(|| roots).clone())
}

fn list_hierarchies() -> io::Result<Vec<PathBuf>> {
    if is_unified() {
        return Ok(vec![MOUNT_POINT.into()]);
    }

    let mut roots = Vec::new();
    for entry in std::fs::read_dir(MOUNT_POINT)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.path().join("cgroup.procs").exists() {
            roots.push(entry.path());
        }
    }
    Ok(roots)
}

pub(crate) fn path_of(spec: &Spec) -> Option<&str> {
    spec.linux().as_ref()?.cgroups_path().as_ref()?.to_str()
}

/// The directory of the cgroup `path` in the hierarchy at `root`.
pub fn directory(root: impl AsRef<Path>, path: &str) -> PathBuf {
    root.as_ref().join(path.trim_start_matches('/'))
}

fn resources_of(spec: &Spec) -> Result<&LinuxResources> {
    spec.linux().as_ref().and_then(|linux| linux.resources().as_ref()).context("the spec has no resources")
}

/// Creates the cgroup with its limits, and moves this process into it.
pub(crate) fn create_and_join(spec: &Spec) -> Result<()> {
    let Some(path) = path_of(spec) else { return Ok(()) };
    let resources = resources_of(spec)?;
    let devices = allowed_devices(resources)?;

    if path.ends_with(".scope") {
        let oom_group = resources.unified().as_ref().and_then(|settings| settings.get("memory.oom.group"));
        let scope_devices = if is_unified() { None } else { devices.as_deref() };
        block_on(host::cgroup::start_scope(
            path,
            scope_devices,
            oom_group.is_some_and(|value| value == "1"),
        ))?;
    }

    if !is_unified() {
        let cgroup = v1::Cgroup { roots: hierarchies()?, path };
        cgroup.create_and_join()?;
        if let Some(devices) = devices {
            cgroup.allow_only(&devices)?;
        }
        return apply(path, resources);
    }

    Manager::new(MOUNT_POINT.into(), path.into())?.add_task(nix::unistd::getpid())?;
    apply(path, resources)?;
    // In a user namespace no filter can be attached, and no device node can be created.
    if let Some(devices) = devices
        && !libcontainer::utils::is_in_new_userns()?
    {
        device_filter::attach(&directory(MOUNT_POINT, path), &devices)
            .context("failed to restrict devices")?;
    }
    Ok(())
}

/// Moves this process into the cgroup of a running container.
pub(crate) fn join(spec: &Spec, init_pid: i32) -> Result<()> {
    let Some(path) = path_of(spec) else { return Ok(()) };
    for root in hierarchies()? {
        match join_directory(&directory(&root, path)) {
            // A container that runs systemd or Docker has created children, and only leaves take processes.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let cgroups = std::fs::read(format!("/proc/{init_pid}/cgroup"))?;
                let mut lines = cgroups.split(|byte| *byte == b'\n');
                let leaf = lines.find_map(|line| line.strip_prefix(b"0::/")).ok_or(error)?;
                join_directory(&root.join(OsStr::from_bytes(leaf)))?;
            }
            joined => joined?,
        }
    }
    Ok(())
}

fn join_directory(directory: &Path) -> io::Result<()> {
    // This process has one thread. Moving that alone, as cgroup v1 allows, spares a lock that stops every fork on the host.
    match File::options().write(true).open(directory.join("tasks")) {
        Ok(mut tasks) => tasks.write_all(b"0"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            std::fs::write(directory.join("cgroup.procs"), "0")
        }
        Err(error) => Err(error),
    }
}

/// Changes the limits of a running container.
pub(crate) fn update(spec: &Spec, resources: &LinuxResources) -> Result<()> {
    apply(path_of(spec).context("it has no cgroup")?, resources)
}

fn apply(path: &str, resources: &LinuxResources) -> Result<()> {
    if is_unified() {
        let options =
            ControllerOpt { resources, disable_oom_killer: false, oom_score_adj: None, freezer_state: None };
        Manager::new(MOUNT_POINT.into(), path.into())?.apply(&options)?;
    } else {
        v1::Cgroup { roots: hierarchies()?, path }.set_limits(resources)?;
    }

    if path.ends_with(".scope") {
        let cpu = resources.cpu().clone().unwrap_or_default();
        let limits = Limits {
            cpu_shares: cpu.shares(),
            cpu_quota: cpu.quota(),
            cpu_period: cpu.period().unwrap_or(0),
            memory: resources.memory().and_then(|memory| memory.limit()),
            pids: None,
        };
        block_on(host::cgroup::record_scope_limits(&Hierarchy::detect()?, path, &limits))?;

        // systemd has just reset what it has no property for.
        for (file, value) in resources.unified().iter().flatten() {
            std::fs::write(directory(MOUNT_POINT, path).join(file), value)?;
        }
    }
    Ok(())
}

/// The standard devices and those of the spec; `None` if all are allowed.
fn allowed_devices(resources: &LinuxResources) -> Result<Option<Vec<AllowedDevice>>> {
    let mknod = |kind| AllowedDevice { kind, major: None, minor: None, access: "m".to_owned() };
    let usable = |major, minor| AllowedDevice {
        kind: DeviceKind::Character,
        major: Some(major),
        minor,
        access: "rwm".to_owned(),
    };
    let mut allowed =
        vec![mknod(DeviceKind::Block), mknod(DeviceKind::Character), usable(PSEUDO_TERMINAL_MAJOR, None)];
    allowed.extend(STANDARD_DEVICES.map(|(major, minor)| usable(major, Some(minor))));

    for (index, rule) in resources.devices().iter().flatten().enumerate() {
        let kind = match (rule.allow(), rule.typ().unwrap_or(LinuxDeviceType::A)) {
            (false, LinuxDeviceType::A) if index == 0 => continue,
            (true, LinuxDeviceType::A) => return Ok(None),
            (true, LinuxDeviceType::B) => DeviceKind::Block,
            (true, LinuxDeviceType::C) => DeviceKind::Character,
            (true, _) => bail!("unsupported device rule: allow {rule}"),
            (false, _) => bail!("unsupported device rule: deny {rule}"),
        };
        allowed.push(AllowedDevice {
            kind,
            major: rule.major().map(i32::try_from).transpose()?,
            minor: rule.minor().map(i32::try_from).transpose()?,
            access: rule.access().clone().unwrap_or_default(),
        });
    }
    Ok(Some(allowed))
}

/// Starts no thread, so the process can still fork.
fn block_on(call: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(call)
}
