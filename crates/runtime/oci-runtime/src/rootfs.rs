//! Builds a container's file system in its new mount namespace, with the results of runc.
//!
//! Everything happens before `pivot_root`, because the kernel is given descriptors by their paths in the host's /proc.

use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use host::files::descriptor_path;
use libcontainer::rootfs::utils::{MountOptionConfig, is_bind, parse_mount};
use libcontainer::syscall::syscall::create_syscall;
use oci_spec::runtime::{Linux, Mount, Spec};
use rustix::fs::CWD;
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags, OpenTreeFlags};

use crate::devices::{self, NullDevice};
use crate::mount_attributes::{Extent, adding, attach_to, clone_tree, restrict, set_attributes};
use crate::mount_points::{ContainerRoot, NewFile, check_destination, is_directory};
use crate::mounts::{MountPlan, has_option};
use crate::sysctls;

/// The options that a bind mount can add to those of its source.
const BIND_ATTRIBUTES: [(MountFlags, MountAttrFlags); 7] = [
    (MountFlags::RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
    (MountFlags::NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
    (MountFlags::NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
    (MountFlags::NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
    (MountFlags::NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
    (MountFlags::NODIRATIME, MountAttrFlags::MOUNT_ATTR_NODIRATIME),
    (MountFlags::STRICTATIME, MountAttrFlags::MOUNT_ATTR_STRICTATIME),
];

/// What is mounted at /dev.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DevDirectory {
    Own,
    Volume,
    /// What is mounted in it appears on the host too.
    SharedVolume,
}

pub struct Rootfs<'a> {
    pub root: ContainerRoot,
    spec: &'a Spec,
    linux: &'a Linux,
    propagation: MountPropagationFlags,
    dev: DevDirectory,
    /// Mounts that become read-only at the end, because mount points may still have to be created in them.
    read_only_later: Vec<OwnedFd>,
}

impl<'a> Rootfs<'a> {
    /// Mounts everything and creates the devices. The root is still writable afterwards, for hooks.
    pub fn mount(spec: &'a Spec, plan: &MountPlan) -> Result<Self> {
        let linux = spec.linux().as_ref().context("the spec has no Linux section")?;
        let propagation = match linux.rootfs_propagation().as_deref() {
            None | Some("rslave") => MountPropagationFlags::DOWNSTREAM,
            Some("rshared") => MountPropagationFlags::SHARED,
            Some(other) => bail!("unsupported propagation of the root {other:?}"),
        };

        let root = bind_root(&plan.rootfs, propagation).context("failed to mount the container's root")?;
        for path in ["/dev", "/proc", "/sys"] {
            ensure!(
                root.follow_links(Path::new(path))? == Path::new(path),
                "{path} is a symbolic link in the image"
            );
        }
        let mut rootfs =
            Self { root, spec, linux, propagation, dev: DevDirectory::Own, read_only_later: Vec::new() };

        // A volume such as / contains this root. It must not get a copy of it, with a /proc that is never masked.
        rustix::mount::mount_change(descriptor_path(&rootfs.root), MountPropagationFlags::UNBINDABLE)?;
        for mount in &plan.mounts {
            let source = mount.source().as_ref().context("a mount has no source")?;
            let added = rootfs.add_mount(source, mount);
            added.with_context(|| {
                format!("error mounting {source:?} to rootfs at {:?}", mount.destination())
            })?;
        }
        rustix::mount::mount_change(descriptor_path(&rootfs.root), MountPropagationFlags::PRIVATE)?;

        for link in &plan.cgroup_links {
            rootfs.root.create(&link.path, NewFile::Link { target: &link.target })?;
        }
        rootfs.create_devices()?;
        Ok(rootfs)
    }

    fn add_mount(&mut self, source: &Path, mount: &Mount) -> Result<()> {
        let options = parse_mount(mount)?;
        let kind = mount.typ().as_deref().unwrap_or_default();
        // Earlier mounts decide where the links lead.
        let path = self.root.follow_links(mount.destination())?;
        let is_dev = path == Path::new("/dev");

        let mut flags = MountFlags::from_bits_retain(options.flags.bits().try_into()?);
        let is_read_only_later = flags.contains(MountFlags::RDONLY) && (is_dev || kind == "tmpfs");
        if is_read_only_later {
            flags.remove(MountFlags::RDONLY);
        }

        let mounted = if is_bind(mount) {
            self.bind(source, &path, flags)?
        } else {
            if kind != "proc" || path != Path::new("/proc") {
                check_destination(&path)?;
            }
            let mount_point = self.root.ensure_directory(&path)?;
            let data = CString::new(options.data.join(","))?;
            rustix::mount::mount(source, descriptor_path(&mount_point), kind, flags, data.as_c_str())?;
            let mounted = self.root.open(&path)?;
            if options.tmpcopyup && kind == "tmpfs" {
                crate::copy_up::copy_entries(&descriptor_path(&mount_point), &descriptor_path(&mounted))?;
            }
            mounted
        };
        apply_to_tree(&mounted, &options)?;

        if is_dev && is_bind(mount) {
            self.dev =
                if has_option(mount, "rshared") { DevDirectory::SharedVolume } else { DevDirectory::Volume };
        }
        if is_read_only_later {
            self.read_only_later.push(mounted);
        }
        Ok(())
    }

    /// Returns the root of the new mount.
    fn bind(&self, source: &Path, path: &Path, flags: MountFlags) -> Result<OwnedFd> {
        // Unlike `O_PATH`, this triggers an automount.
        let source = rustix::mount::open_tree(CWD, source, OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        let mount_point = self.root.mount_point_for(&source, path)?;

        // In one step: a detached copy would miss what the host mounts or unmounts before it is attached.
        // Nothing is mounted below a file, and the search for that would visit every pod's mounts.
        if flags.contains(MountFlags::REC) && is_directory(&source)? {
            rustix::mount::mount_bind_recursive(descriptor_path(&source), descriptor_path(&mount_point))?;
        } else {
            rustix::mount::mount_bind(descriptor_path(&source), descriptor_path(&mount_point))?;
        }

        // Another container can rename the mount point, and this volume would then escape its restrictions.
        let mounted = self.root.open(path)?;
        ensure!(is_same_file(&mounted, &source)?, "the mount point was moved meanwhile");

        let requested = BIND_ATTRIBUTES.iter().filter(|(flag, _)| flags.contains(*flag));
        let mut attributes = adding(requested.map(|(_, attribute)| *attribute).collect());
        if flags.intersects(MountFlags::NOATIME | MountFlags::STRICTATIME) {
            attributes.attr_clr = MountAttrFlags::MOUNT_ATTR__ATIME.bits().into();
        }
        set_attributes(&mounted, &attributes, Extent::TopMount)?;
        Ok(mounted)
    }

    /// A volume at /dev is usually the host's, so nothing is added to it.
    fn create_devices(&self) -> Result<()> {
        for device in self.linux.devices().iter().flatten() {
            if self.dev == DevDirectory::Own || !device.path().starts_with("/dev") {
                devices::create(&self.root, device)?;
            }
        }
        if self.dev == DevDirectory::Own {
            devices::create_standard(&self.root)?;
        }
        Ok(())
    }

    /// Makes the container's terminal its /dev/console, unless that would replace the host's.
    pub fn mount_console(&self, terminal: &OwnedFd) -> Result<()> {
        if self.dev != DevDirectory::SharedVolume {
            let path = self.root.follow_links(Path::new("/dev/console"))?;
            self.bind(&descriptor_path(terminal), &path, MountFlags::empty())?;
        }
        Ok(())
    }

    /// Completes the file system, restricts it, and makes it the root of this process.
    pub fn enter(self, working_directory: &Path) -> Result<()> {
        let directory = self.root.follow_links(working_directory)?;
        // One that root cannot look up may still be open to the container's user, who tries later.
        if matches!(self.root.find(&directory), Ok(None)) {
            self.root.ensure_directory(&directory).context("invalid working directory")?;
        }
        sysctls::set_all(self.linux, |file| self.root.open(&Path::new("/proc").join(file)))?;

        for mount in &self.read_only_later {
            restrict(mount, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }
        if self.spec.root().as_ref().is_some_and(|root| root.readonly() == Some(true)) {
            restrict(&self.root, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }
        for path in self.linux.readonly_paths().iter().flatten() {
            self.make_read_only(path).with_context(|| format!("failed to make {path:?} read-only"))?;
        }

        let null = NullDevice::find(&self.root)?;
        for path in self.linux.masked_paths().iter().flatten() {
            self.mask(path, &null).with_context(|| format!("failed to mask {path:?}"))?;
        }
        null.replace_stdin()?;

        create_syscall().pivot_rootfs(&descriptor_path(&self.root)).context("failed to change the root")?;
        if self.propagation == MountPropagationFlags::SHARED {
            rustix::mount::mount_change("/", self.propagation | MountPropagationFlags::REC)?;
        }
        Ok(())
    }

    fn find(&self, path: &str) -> Result<Option<OwnedFd>> {
        self.root.find(&self.root.follow_links(Path::new(path))?)
    }

    fn make_read_only(&self, path: &str) -> Result<()> {
        let Some(file) = self.find(path)? else { return Ok(()) };
        let tree = clone_tree(&descriptor_path(&file))?;
        restrict(&tree, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        attach_to(&tree, file)
    }

    fn mask(&self, path: &str, null: &NullDevice) -> Result<()> {
        let Some(file) = self.find(path)? else { return Ok(()) };
        if is_directory(&file)? {
            Ok(rustix::mount::mount("tmpfs", descriptor_path(&file), "tmpfs", MountFlags::RDONLY, c"")?)
        } else {
            attach_to(&null.clone_mount()?, file)
        }
    }
}

/// Gives the root a mount of its own, from which nothing propagates to the host.
fn bind_root(path: &Path, propagation: MountPropagationFlags) -> Result<ContainerRoot> {
    rustix::mount::mount_change("/", propagation | MountPropagationFlags::REC)?;
    if propagation == MountPropagationFlags::SHARED {
        rustix::mount::mount_change(path, MountPropagationFlags::PRIVATE)?;
    }
    rustix::mount::mount_bind_recursive(path, path)?;
    ContainerRoot::new(path)
}

/// Applies the options that extend to submounts.
fn apply_to_tree(mount: &OwnedFd, options: &MountOptionConfig) -> Result<()> {
    for flags in &options.propagation_flags {
        let flags = MountPropagationFlags::from_bits_retain(flags.bits().try_into()?);
        rustix::mount::mount_change(descriptor_path(mount), flags)?;
    }
    if let Some(attributes) = &options.rec_attr {
        set_attributes(mount, attributes, Extent::WholeTree)?;
    }
    Ok(())
}

fn is_same_file(first: impl AsFd, second: impl AsFd) -> Result<bool> {
    let first = rustix::fs::fstat(first)?;
    let second = rustix::fs::fstat(second)?;
    Ok(first.st_dev == second.st_dev && first.st_ino == second.st_ino)
}
