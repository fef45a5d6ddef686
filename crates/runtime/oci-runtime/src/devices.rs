//! A container's device nodes.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use host::files::descriptor_path;
use libcontainer::rootfs::utils::default_devices;
use oci_spec::runtime::{LinuxDevice, LinuxDeviceType};
use rustix::fs::{FileType, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use crate::mount_attributes::{attach_to, clone_tree, restrict};
use crate::mount_points::{ContainerRoot, NewFile};

const NULL: &str = "/dev/null";
const PTMX: &str = "/dev/ptmx";
/// Each with its target.
const LINKS: [(&str, &str); 5] = [
    (PTMX, "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];

/// Adds what every /dev has, except where a volume or another device has taken the name.
pub fn create_standard(root: &ContainerRoot) -> Result<()> {
    for device in default_devices() {
        create(root, &device)?;
    }

    for (path, target) in LINKS {
        root.create(Path::new(path), NewFile::Link { target: Path::new(target) })?;
    }
    if Path::new("/proc/kcore").exists() {
        root.create(Path::new("/dev/core"), NewFile::Link { target: Path::new("/proc/kcore") })?;
    }
    Ok(())
}

/// Creates a device, unless its name is taken.
pub fn create(root: &ContainerRoot, device: &LinuxDevice) -> Result<()> {
    // This one is always the link into the container's own /dev/pts.
    if device.path() == Path::new(PTMX) {
        return Ok(());
    }

    let path = root.follow_links(device.path())?;
    let created = match create_node(root, &path, device) {
        // No node can be created in a user namespace.
        Err(error) if error.downcast_ref() == Some(&Errno::PERM) => bind_from_host(root, &path, device),
        created => created,
    };
    created.with_context(|| format!("failed to create the device {:?}", device.path()))
}

fn create_node(root: &ContainerRoot, path: &Path, device: &LinuxDevice) -> Result<()> {
    let number = rustix::fs::makedev(device.major().try_into()?, device.minor().try_into()?);
    let kind = match device.typ() {
        LinuxDeviceType::B => FileType::BlockDevice,
        LinuxDeviceType::C | LinuxDeviceType::U => FileType::CharacterDevice,
        LinuxDeviceType::P => FileType::Fifo,
        LinuxDeviceType::A => bail!("it has no type"),
    };
    if !root.create(path, NewFile::Node { kind, number })? {
        return Ok(());
    }

    // In a volume, another container could have put a different file there.
    let created = root.open(path)?;
    ensure!(is_device(&created, kind, number)?, "it was replaced meanwhile");
    std::os::unix::fs::chown(descriptor_path(&created), device.uid(), device.gid())?;
    Ok(host::files::set_mode(&descriptor_path(&created), device.file_mode().unwrap_or(0o666))?)
}

fn bind_from_host(root: &ContainerRoot, path: &Path, device: &LinuxDevice) -> Result<()> {
    let tree = clone_tree(device.path())?;
    attach_to(&tree, root.mount_point_for(&tree, path)?)
}

fn is_device(file: impl AsFd, kind: FileType, number: u64) -> Result<bool> {
    let status = rustix::fs::fstat(file)?;
    Ok(FileType::from_raw_mode(status.st_mode) == kind
        && (kind == FileType::Fifo || status.st_rdev == number))
}

fn is_null(file: impl AsFd) -> Result<bool> {
    is_device(file, FileType::CharacterDevice, rustix::fs::makedev(1, 3))
}

/// A real null device. A volume can put anything at /dev/null, which would then show through every mask (CVE-2025-31133).
pub enum NullDevice {
    OfContainer(OwnedFd),
    OfHost,
}

impl NullDevice {
    pub fn find(root: &ContainerRoot) -> Result<Self> {
        let Ok(file) = root.open(Path::new(NULL)) else { return Ok(Self::OfHost) };
        let allows_devices = !rustix::fs::fstatvfs(&file)?.f_flag.contains(StatVfsMountFlags::NODEV);
        Ok(if allows_devices && is_null(&file)? { Self::OfContainer(file) } else { Self::OfHost })
    }

    pub fn clone_mount(&self) -> Result<OwnedFd> {
        if let Self::OfContainer(file) = self {
            return clone_tree(&descriptor_path(file));
        }

        // It can still be written to, but its owner and mode cannot be changed.
        let mount = clone_tree(Path::new(NULL))?;
        restrict(&mount, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        Ok(mount)
    }

    /// Without input, the process has inherited the host's /dev/null, whose mode it must not be able to change.
    pub fn replace_stdin(&self) -> Result<()> {
        if !is_null(std::io::stdin())? {
            return Ok(());
        }

        let device = match self {
            Self::OfContainer(file) => file.as_fd().try_clone_to_owned()?,
            Self::OfHost => self.clone_mount()?,
        };
        let opened = File::options().read(true).write(true).open(descriptor_path(&device))?;
        Ok(nix::unistd::dup2_stdin(opened)?)
    }
}
