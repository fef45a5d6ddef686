//! Builds a container's file system in its new mount namespace, with the results of runc.
//!
//! Everything happens before `pivot_root`, because the kernel is given descriptors by their paths in the host's /proc.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::copy_up::copy_entries;
use super::devices::{self, NullDevice};
use super::error::{Context, ensure};
use super::mount_points::{ContainerRoot, NewFile, check_destination, is_directory};
use super::sources::{Sources, extent_of, in_mount_context};
use crate::plan::{FileSystem, Mount};
use crate::system::files::{self, O_PATH, descriptor_path};
use crate::system::mounts::{
    self, ATTR_RDONLY, Extent, MS_NOATIME, MS_PRIVATE, MS_RDONLY, MS_REC, MS_SHARED, MS_SLAVE,
    MS_STRICTATIME, MS_UNBINDABLE,
};

/// The options that a bind mount can add to those of its source.
const BIND_ATTRIBUTES: [(u64, u64); 7] = [
    (MS_RDONLY, ATTR_RDONLY),
    (mounts::MS_NOSUID, mounts::ATTR_NOSUID),
    (mounts::MS_NODEV, mounts::ATTR_NODEV),
    (mounts::MS_NOEXEC, mounts::ATTR_NOEXEC),
    (MS_NOATIME, mounts::ATTR_NOATIME),
    (mounts::MS_NODIRATIME, mounts::ATTR_NODIRATIME),
    (MS_STRICTATIME, mounts::ATTR_STRICTATIME),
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
    plan: &'a FileSystem,
    dev: DevDirectory,
    /// Mounts that become read-only at the end, because mount points may still have to be created in them.
    read_only_later: Vec<File>,
}

impl<'a> Rootfs<'a> {
    /// Mounts everything and creates the devices. The root is still writable afterwards, for hooks.
    pub fn mount(sources: &Sources<'a>) -> io::Result<Self> {
        let plan = sources.plan;
        let root = bind_root(&sources.root, plan).context("failed to mount the container's root")?;
        for path in ["/dev", "/proc", "/sys"] {
            let is_plain = root.follow_links(Path::new(path))? == Path::new(path);
            ensure(is_plain, format_args!("{path} is a symbolic link in the image"))?;
        }
        let mut rootfs = Self { root, plan, dev: DevDirectory::Own, read_only_later: Vec::new() };

        // A volume such as / contains this root. It must not get a copy of it, with a /proc that is never masked.
        let root_path = descriptor_path(rootfs.root.directory());
        mounts::set_propagation(&root_path, MS_UNBINDABLE)?;
        for (mount, source) in plan.mounts.iter().zip(&sources.of_mounts) {
            in_mount_context(rootfs.add_mount(mount, source.as_deref()), mount)?;
        }
        mounts::set_propagation(&root_path, MS_PRIVATE)?;

        for (path, target) in &plan.links {
            rootfs.root.create(path, NewFile::Link { target })?;
        }
        rootfs.create_devices()?;
        Ok(rootfs)
    }

    /// Only a bind mount has a `source`.
    fn add_mount(&mut self, mount: &Mount, source: Option<&Path>) -> io::Result<()> {
        // Earlier mounts decide where the links lead.
        let path = self.root.follow_links(&mount.destination)?;
        let is_dev = path == Path::new("/dev");

        let is_read_only_later = mount.flags & MS_RDONLY != 0 && (is_dev || mount.kind == "tmpfs");
        let flags = if is_read_only_later { mount.flags & !MS_RDONLY } else { mount.flags };
        let mounted = match source {
            Some(source) => self.bind(source, &path, flags)?,
            None => self.mount_new(mount, &path, flags)?,
        };

        for propagation in &mount.propagation {
            mounts::set_propagation(&descriptor_path(&mounted), *propagation)?;
        }
        if mount.tree_attributes | mount.cleared_tree_attributes != 0 {
            let cleared = mount.cleared_tree_attributes;
            mounts::change_attributes(&mounted, mount.tree_attributes, cleared, Extent::WholeTree)?;
        }

        if is_dev && source.is_some() {
            let is_shared = mount.propagation.contains(&(MS_SHARED | MS_REC));
            self.dev = if is_shared { DevDirectory::SharedVolume } else { DevDirectory::Volume };
        }
        if is_read_only_later {
            self.read_only_later.push(mounted);
        }
        Ok(())
    }

    /// Mounts a new file system, and returns its root.
    fn mount_new(&self, mount: &Mount, path: &Path, flags: u64) -> io::Result<File> {
        if mount.kind != "proc" || path != Path::new("/proc") {
            check_destination(path)?;
        }
        let mount_point = self.root.ensure_directory(path)?;
        mounts::mount(&mount.source, &descriptor_path(&mount_point), &mount.kind, flags, &mount.data)?;

        let mounted = self.root.open(path)?;
        if mount.copies_up {
            copy_entries(&mount_point, &mounted)?;
        }
        Ok(mounted)
    }

    /// Returns the root of the new mount.
    fn bind(&self, source: &Path, path: &Path, flags: u64) -> io::Result<File> {
        let source = mounts::open_source(source)?;
        let mount_point = self.root.mount_point_for(&source, path)?;
        // In one step: a detached copy would miss what the host mounts or unmounts before it is attached.
        mounts::bind(&descriptor_path(&source), &descriptor_path(&mount_point), extent_of(&source, flags)?)?;

        // Another container can rename the mount point, and this volume would then escape its restrictions.
        let mounted = self.root.open(path)?;
        ensure(is_same_file(&mounted, &source)?, "the mount point was moved meanwhile")?;

        let requested = BIND_ATTRIBUTES.iter().filter(|(flag, _)| flags & flag != 0);
        let added = requested.fold(0, |all, (_, attribute)| all | attribute);
        let cleared = if flags & (MS_NOATIME | MS_STRICTATIME) != 0 { mounts::ATTR_ALL_ATIME } else { 0 };
        mounts::change_attributes(&mounted, added, cleared, Extent::TopMount)?;
        Ok(mounted)
    }

    /// A volume at /dev is usually the host's, so nothing is added to it.
    fn create_devices(&self) -> io::Result<()> {
        for device in &self.plan.devices {
            if self.dev == DevDirectory::Own || !device.path.starts_with("/dev") {
                devices::create(&self.root, device)?;
            }
        }
        if self.dev == DevDirectory::Own {
            devices::create_standard(&self.root)?;
        }
        Ok(())
    }

    /// Makes the container's terminal its /dev/console, unless that would replace the host's.
    pub fn mount_console(&self, terminal: &File) -> io::Result<()> {
        if self.dev != DevDirectory::SharedVolume {
            let path = self.root.follow_links(Path::new("/dev/console"))?;
            self.bind(&descriptor_path(terminal), &path, 0)?;
        }
        Ok(())
    }

    /// Completes the file system, restricts it, and makes it the root of this process.
    pub fn enter(self, working_directory: &Path) -> io::Result<()> {
        let directory = self.root.follow_links(working_directory)?;
        // One that root cannot look up may still be open to the container's user, who tries later.
        if matches!(self.root.find(&directory), Ok(None)) {
            self.root.ensure_directory(&directory).context("invalid working directory")?;
        }
        for (file, value) in &self.plan.sysctls {
            let opened = self.root.open(&Path::new("/proc").join(file));
            let written = opened.and_then(|opened| std::fs::write(descriptor_path(&opened), value));
            written.context(format_args!("failed to set the sysctl {:?}", sysctl_name(file)))?;
        }

        for mount in &self.read_only_later {
            mounts::restrict(mount, ATTR_RDONLY)?;
        }
        if self.plan.is_read_only {
            mounts::restrict(self.root.directory(), ATTR_RDONLY)?;
        }
        for path in &self.plan.read_only_paths {
            self.make_read_only(path).context(format_args!("failed to make {path:?} read-only"))?;
        }

        let null = NullDevice::find(&self.root)?;
        for path in &self.plan.masked_paths {
            self.mask(path, &null).context(format_args!("failed to mask {path:?}"))?;
        }
        null.replace_stdin()?;

        change_root(self.root.directory()).context("failed to change the root")?;
        if self.plan.is_shared {
            mounts::set_propagation(Path::new("/"), MS_SHARED | MS_REC)?;
        }
        Ok(())
    }

    fn find(&self, path: &Path) -> io::Result<Option<File>> {
        self.root.find(&self.root.follow_links(path)?)
    }

    fn make_read_only(&self, path: &Path) -> io::Result<()> {
        let Some(file) = self.find(path)? else { return Ok(()) };
        let tree = mounts::clone_tree(&descriptor_path(&file), Extent::WholeTree)?;
        mounts::restrict(&tree, ATTR_RDONLY)?;
        mounts::attach(&tree, &file)
    }

    fn mask(&self, path: &Path, null: &NullDevice) -> io::Result<()> {
        let Some(file) = self.find(path)? else { return Ok(()) };
        if is_directory(&file)? {
            mounts::mount(Path::new("tmpfs"), &descriptor_path(&file), "tmpfs", MS_RDONLY, "")
        } else {
            mounts::attach(&null.clone_mount()?, &file)
        }
    }
}

/// Gives the root a mount of its own, from which nothing propagates to the host.
fn bind_root(path: &Path, plan: &FileSystem) -> io::Result<ContainerRoot> {
    if plan.is_shared {
        mounts::set_propagation(Path::new("/"), MS_SHARED | MS_REC)?;
        mounts::set_propagation(path, MS_PRIVATE)?;
    } else {
        mounts::set_propagation(Path::new("/"), MS_SLAVE | MS_REC)?;
    }
    mounts::bind(path, path, Extent::WholeTree)?;
    ContainerRoot::new(path)
}

fn change_root(new_root: &File) -> io::Result<()> {
    let old_root = files::open(None, Path::new("/"), O_PATH, 0)?;
    files::change_directory(new_root)?;
    mounts::pivot_to_working_directory()?;

    // Unmounting a shared mount would unmount its peers on the host.
    files::change_directory(&old_root)?;
    mounts::set_propagation(Path::new("."), MS_SLAVE | MS_REC)?;
    mounts::detach(c".")?;
    std::env::set_current_dir("/")
}

fn sysctl_name(file: &Path) -> String {
    file.strip_prefix("sys").unwrap_or(file).to_string_lossy().replace('/', ".")
}

fn is_same_file(first: &File, second: &File) -> io::Result<bool> {
    let first = first.metadata()?;
    let second = second.metadata()?;
    Ok(first.dev() == second.dev() && first.ino() == second.ino())
}
