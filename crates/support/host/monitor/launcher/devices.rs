//! A container's device nodes.

use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use super::error::{Context, ensure};
use super::mount_points::{ContainerRoot, NewFile};
use crate::plan::Device;
use crate::system::files::{self, FileSystem, S_IFCHR, S_IFIFO, S_IFMT, descriptor_path};
use crate::system::mounts::{self, ATTR_RDONLY, Extent};

const NULL: &str = "/dev/null";
const NULL_NUMBER: u64 = 0x103;
const PTMX: &str = "/dev/ptmx";
/// Character devices. The high byte of a number is the major, and the low one the minor.
const STANDARD: [(&str, u64); 6] = [
    (NULL, NULL_NUMBER),
    ("/dev/zero", 0x105),
    ("/dev/full", 0x107),
    ("/dev/random", 0x108),
    ("/dev/urandom", 0x109),
    ("/dev/tty", 0x500),
];
/// Each with its target.
const LINKS: [(&str, &str); 5] = [
    (PTMX, "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];

/// Adds what every /dev has, except where a volume or another device has taken the name.
pub fn create_standard(root: &ContainerRoot) -> io::Result<()> {
    for (path, number) in STANDARD {
        create(
            root,
            &Device { path: path.into(), kind: S_IFCHR, number, mode: 0o666, uid: None, gid: None },
        )?;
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
pub fn create(root: &ContainerRoot, device: &Device) -> io::Result<()> {
    // This one is always the link into the container's own /dev/pts.
    if device.path == Path::new(PTMX) {
        return Ok(());
    }

    let path = root.follow_links(&device.path)?;
    let created = match root.create(&path, NewFile::Node { kind: device.kind, number: device.number }) {
        Ok(true) => set_owner_and_mode(root, &path, device),
        Ok(false) => Ok(()),
        // No node can be created in a user namespace.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => bind_from_host(root, &path, device),
        Err(error) => Err(error),
    };
    created.context(format_args!("failed to create the device {:?}", device.path))
}

fn set_owner_and_mode(root: &ContainerRoot, path: &Path, device: &Device) -> io::Result<()> {
    // In a volume, another container could have put a different file there.
    let created = root.open(path)?;
    ensure(is_device(&created, device.kind, device.number)?, "it was replaced meanwhile")?;
    std::os::unix::fs::chown(descriptor_path(&created), device.uid, device.gid)?;
    std::fs::set_permissions(descriptor_path(&created), Permissions::from_mode(device.mode))
}

fn bind_from_host(root: &ContainerRoot, path: &Path, device: &Device) -> io::Result<()> {
    let tree = mounts::clone_tree(&device.path, Extent::WholeTree)?;
    mounts::attach(&tree, &root.mount_point_for(&tree, path)?)
}

fn is_device(file: &File, kind: u32, number: u64) -> io::Result<bool> {
    let status = file.metadata()?;
    Ok(status.mode() & S_IFMT == kind && (kind == S_IFIFO || status.rdev() == number))
}

fn is_null(file: &File) -> io::Result<bool> {
    is_device(file, S_IFCHR, NULL_NUMBER)
}

/// A real null device. A volume can put anything at /dev/null, which would then show through every mask (CVE-2025-31133).
pub enum NullDevice {
    OfContainer(File),
    OfHost,
}

impl NullDevice {
    pub fn find(root: &ContainerRoot) -> io::Result<Self> {
        let Ok(file) = root.open(Path::new(NULL)) else { return Ok(Self::OfHost) };
        let is_usable = FileSystem::of(&file)?.allows_devices() && is_null(&file)?;
        Ok(if is_usable { Self::OfContainer(file) } else { Self::OfHost })
    }

    pub fn clone_mount(&self) -> io::Result<File> {
        if let Self::OfContainer(file) = self {
            return mounts::clone_tree(&descriptor_path(file), Extent::WholeTree);
        }

        // It can still be written to, but its owner and mode cannot be changed.
        let mount = mounts::clone_tree(Path::new(NULL), Extent::WholeTree)?;
        mounts::restrict(&mount, ATTR_RDONLY)?;
        Ok(mount)
    }

    /// Without input, the process has inherited the host's /dev/null, whose mode it must not be able to change.
    pub fn replace_stdin(&self) -> io::Result<()> {
        if !is_null(&io::stdin().as_fd().try_clone_to_owned()?.into())? {
            return Ok(());
        }

        let device = match self {
            Self::OfContainer(file) => file.try_clone()?,
            Self::OfHost => self.clone_mount()?,
        };
        files::replace_stream(0, &File::options().read(true).write(true).open(descriptor_path(&device))?)
    }
}
