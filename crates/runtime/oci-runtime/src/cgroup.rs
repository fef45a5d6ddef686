//! A container's cgroup. Its path in the spec is absolute, and ends in `.scope` if systemd is to create it.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use host::cgroup::{Hierarchy, Limits};
use host::containers::device_filter::{self, AllowedDevice, DeviceKind};
use oci_spec::runtime::{LinuxDeviceType, LinuxHugepageLimit, LinuxResources, Spec};

mod v1;
mod v2;

/// Where the hierarchies are.
pub const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The character devices that runc allows every container: null, zero, full, random, urandom, tty, ptmx and tun.
const STANDARD_DEVICES: [(i32, i32); 8] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (10, 200)];
const PSEUDO_TERMINAL_MAJOR: i32 = 136;

/// The hierarchies below [`MOUNT_POINT`].
pub(crate) enum Layout {
    Unified,
    V1 {
        roots: Vec<PathBuf>,
        /// Hierarchies of cgroup v2 without controllers, as systemd mounts one.
        hybrid_roots: Vec<PathBuf>,
        /// With their targets, such as from `cpu` to `cpu,cpuacct`.
        links: Vec<(PathBuf, PathBuf)>,
    },
}

impl Layout {
    fn detect() -> io::Result<Self> {
        if Path::new(MOUNT_POINT).join("cgroup.controllers").exists() {
            return Ok(Self::Unified);
        }

        let (mut roots, mut hybrid_roots, mut links) = (Vec::new(), Vec::new(), Vec::new());
        for entry in std::fs::read_dir(MOUNT_POINT)? {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_symlink() {
                let target = path.read_link()?;
                links.push((path, target));
            } else if path.join("tasks").exists() {
                roots.push(path);
            } else if path.join("cgroup.procs").exists() {
                hybrid_roots.push(path);
            }
        }
        Ok(Self::V1 { roots, hybrid_roots, links })
    }

    /// Includes systemd's hierarchies, where the container would otherwise count as a part of Skiff's service.
    fn all_roots(&self) -> Vec<PathBuf> {
        match self {
            Self::Unified => vec![MOUNT_POINT.into()],
            Self::V1 { roots, hybrid_roots, .. } => [roots.as_slice(), hybrid_roots].concat(),
        }
    }
}

/// The directory of the cgroup `path` in the hierarchy at `root`.
pub fn directory(root: impl AsRef<Path>, path: &str) -> PathBuf {
    root.as_ref().join(path.trim_start_matches('/'))
}

/// Changes the limits of the running container whose cgroup is `path`.
pub fn update(path: &str, resources: &LinuxResources) -> Result<()> {
    Cgroup::at(path)?.set_limits(resources)
}

pub(crate) struct Cgroup<'a> {
    pub path: &'a str,
    pub layout: Layout,
}

impl<'a> Cgroup<'a> {
    /// `None` on a node without cgroups of its own.
    pub fn of(spec: &'a Spec) -> Result<Option<Self>> {
        let Some(path) = spec.linux().as_ref().and_then(|linux| linux.cgroups_path().as_ref()) else {
            return Ok(None);
        };
        Self::at(path.to_str().context("the cgroup's path is not UTF-8")?).map(Some)
    }

    fn at(path: &'a str) -> Result<Self> {
        Ok(Self { path, layout: Layout::detect().context("failed to list the cgroup hierarchies")? })
    }

    pub fn directories(&self) -> Vec<PathBuf> {
        self.layout.all_roots().iter().map(|root| directory(root, self.path)).collect()
    }

    fn is_scope(&self) -> bool {
        self.path.ends_with(".scope")
    }

    fn is_unified(&self) -> bool {
        matches!(self.layout, Layout::Unified)
    }

    /// Creates it with its limits. A scope cannot be empty, so it gets a run of `launcher`, whose standard input is returned.
    pub fn create(
        &self,
        spec: &Spec,
        launcher: &Path,
        is_in_user_namespace: bool,
    ) -> Result<Option<UnixStream>> {
        let resources = spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
        let resources = resources.context("the spec has no resources")?;
        let devices = allowed_devices(resources)?;
        let holder =
            self.is_scope().then(|| self.start_scope(launcher, resources, devices.as_deref())).transpose()?;

        if self.is_unified() {
            let directory = directory(MOUNT_POINT, self.path);
            if !self.is_scope() {
                v2::create(Path::new(MOUNT_POINT), &directory)?;
            }
            // In a user namespace no filter can be attached, and no device node can be created.
            if !is_in_user_namespace && let Some(devices) = &devices {
                device_filter::attach(&directory, devices).context("failed to restrict devices")?;
            }
        } else {
            let cgroup = v1::Cgroup { roots: self.layout.all_roots(), path: self.path };
            cgroup.create()?;
            if let Some(devices) = &devices {
                cgroup.allow_only(devices)?;
            }
        }

        self.set_limits(resources)?;
        Ok(holder)
    }

    fn start_scope(
        &self,
        launcher: &Path,
        resources: &LinuxResources,
        devices: Option<&[AllowedDevice]>,
    ) -> Result<UnixStream> {
        let oom_group = resources.unified().as_ref().and_then(|settings| settings.get("memory.oom.group"));
        let oom_kills_all = oom_group.is_some_and(|value| value == "1");
        let devices = if self.is_unified() { None } else { devices };

        let (pid, input) = host::containers::spawn_scope_holder(launcher)?;
        block_on(host::cgroup::start_scope(self.path, pid, devices, oom_kills_all))?;
        Ok(input)
    }

    fn set_limits(&self, resources: &LinuxResources) -> Result<()> {
        let unified_directory = directory(MOUNT_POINT, self.path);
        let hierarchy = if self.is_unified() {
            v2::set_limits(&unified_directory, resources)?;
            Hierarchy::V2(MOUNT_POINT.into())
        } else {
            v1::Cgroup { roots: self.layout.all_roots(), path: self.path }.set_limits(resources)?;
            Hierarchy::V1(Default::default())
        };
        if !self.is_scope() {
            return Ok(());
        }

        let cpu = resources.cpu().clone().unwrap_or_default();
        let limits = Limits {
            cpu_shares: cpu.shares(),
            cpu_quota: cpu.quota(),
            cpu_period: cpu.period().unwrap_or(0),
            memory: resources.memory().and_then(|memory| memory.limit()),
            pids: None,
        };
        block_on(host::cgroup::record_scope_limits(&hierarchy, self.path, &limits))?;
        // systemd has just reset what it has no property for.
        v2::set_unified(&unified_directory, resources)
    }
}

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("failed to read {file:?}"))
}

/// It becomes a part of a file's name.
fn valid_page_size(pages: &LinuxHugepageLimit) -> Result<&str> {
    let size = pages.page_size();
    ensure!(size.bytes().all(|byte| byte.is_ascii_alphanumeric()), "invalid huge page size {size:?}");
    Ok(size)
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

/// The caller is on one of tokio's threads for blocking work.
fn block_on(call: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::runtime::Handle::current().block_on(call)
}
