//! The mounts in a container's directory: its root, its image volumes, and the volumes that its image declares.

use std::ffi::CString;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use image_store::{Layers, Store};
use oci_runtime::mount_attributes;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

pub const ROOTFS: &str = "rootfs";
/// What the container has written to its root.
pub const UPPER: &str = "upper";
/// The kernel cuts off longer mount options. About 170 layers fit; Docker builds at most 127.
const MAX_OPTIONS_BYTES: usize = 4095;

/// Mounts layers for one container.
pub struct Mounter<'a> {
    pub directory: &'a Path,
    pub layers_directory: PathBuf,
    /// The pod's, if it has one.
    pub user_namespace: Option<File>,
}

/// Names a directory in mount options: briefly, and without the commas and colons that its path may have.
fn descriptor_path(file: &impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

impl Mounter<'_> {
    pub fn mount_root(&self, layers: &Layers) -> Result<PathBuf> {
        let root = self.create_directory(ROOTFS)?;
        let upper = self.create_directory(UPPER)?;
        self.create_directory("work")?;
        let directory = File::open(self.directory)?;
        self.with_layers(layers, |lower| {
            // The upper directory gives `/` its owner and mode.
            copy_owner_and_mode(Path::new(&lower[0]), &upper)?;
            let own = descriptor_path(&directory);
            let options =
                format!("upperdir={own}/{UPPER},workdir={own}/work,index=off,lowerdir={}", lower.join(":"));
            mount_overlay(&root, MountFlags::empty(), options)
        })?;
        rustix::mount::mount_change(&root, rustix::mount::MountPropagationFlags::PRIVATE)?;
        Ok(root)
    }

    /// Mounts an image read-only, and returns the path of `sub_path` in it.
    pub fn mount_image_volume(&self, index: usize, layers: &Layers, sub_path: &str) -> Result<PathBuf> {
        let volume = self.create_directory(&format!("image-{index}"))?;
        // An overlay without an upper directory needs two layers, even if one is empty.
        let empty = File::open(&volume)?;
        self.with_layers(layers, |lower| {
            let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
            mount_overlay(&volume, flags, format!("lowerdir={}:{}", lower.join(":"), descriptor_path(&empty)))
        })?;
        let found = pathrs::Root::open(&volume)?.resolve(Path::new("/").join(sub_path));
        let found = found
            .with_context(|| format!("ImageVolumeMountFailed: the image has no subpath {sub_path:?}"))?;
        Ok(std::fs::read_link(descriptor_path(&found))?)
    }

    /// The source for a `VOLUME` of the image, which is writable even if the root is not.
    pub fn declared_volume(&self, index: usize, path: &Path) -> Result<PathBuf> {
        let root = pathrs::Root::open(self.directory.join(ROOTFS))?;
        let existing = root.resolve(path);
        let is_new = existing.is_err();
        let in_image = existing.or_else(|_| root.mkdir_all(path, &Permissions::from_mode(0o755)))?;
        let in_image = std::fs::read_link(descriptor_path(&in_image))?;
        // Its content stays in the overlay, which spares a copy.
        if !in_image.is_dir() || in_image.read_dir()?.next().is_some() {
            return Ok(in_image);
        }
        // An empty one is outside the overlay, as Docker in Docker needs for its own overlays.
        let volume = self.create_directory(&format!("volume-{index}"))?;
        copy_owner_and_mode(&if is_new { self.directory.join(ROOTFS) } else { in_image }, &volume)?;
        Ok(volume)
    }

    fn create_directory(&self, name: &str) -> Result<PathBuf> {
        let path = self.directory.join(name);
        std::fs::create_dir(&path).with_context(|| format!("failed to create {}", path.display()))?;
        Ok(path)
    }

    /// Calls `mount` with the paths of the layers, which have the owners that the pod's user namespace needs.
    fn with_layers(&self, layers: &Layers, mount: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
        let mount_from = |parent: &Path| {
            let parent = File::open(parent)?;
            let mut lower = Vec::new();
            for layer in layers.directories() {
                let name = layer.strip_prefix(&self.layers_directory)?;
                lower.push(format!("{}/{}", descriptor_path(&parent), name.display()));
            }
            mount(&lower)
        };
        let Some(user_namespace) = &self.user_namespace else { return mount_from(&self.layers_directory) };
        let tree = mount_attributes::clone_tree(&self.layers_directory)?;
        mount_attributes::map_ids(&tree, user_namespace)?;
        let mapped = self.create_directory("mapped-layers")?;
        mount_attributes::attach(&tree, &mapped)?;
        let mounted = mount_from(&mapped);
        // The overlay keeps its own reference.
        unmount(&mapped)?;
        std::fs::remove_dir(&mapped)?;
        mounted
    }
}

fn mount_overlay(at: &Path, flags: MountFlags, mut options: String) -> Result<()> {
    if Store::uses_user_xattrs() {
        options.push_str(",userxattr");
    }
    ensure!(options.len() <= MAX_OPTIONS_BYTES, "the image has too many layers for overlayfs");
    rustix::mount::mount("overlay", at, "overlay", flags, CString::new(options)?.as_c_str())
        .with_context(|| format!("failed to mount overlayfs at {}", at.display()))
}

fn copy_owner_and_mode(from: &Path, to: &Path) -> io::Result<()> {
    let original = from.metadata()?;
    std::os::unix::fs::chown(to, Some(original.uid()), Some(original.gid()))?;
    std::fs::set_permissions(to, original.permissions())
}

/// Unmounts `path`, if it is a mount point.
pub fn unmount(path: &Path) -> Result<()> {
    match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("failed to unmount {}", path.display())),
    }
}

/// Creates the working directory, which cannot be done later if the root is read-only.
pub fn create_working_directory(root: &Path, path: &Path) -> Result<()> {
    let owner = root.metadata()?;
    let root = pathrs::Root::open(root)?;
    let missing: Vec<_> =
        path.ancestors().take_while(|level| root.resolve_nofollow(level).is_err()).collect();
    for level in missing.into_iter().rev() {
        let created = root.mkdir_all(level, &Permissions::from_mode(0o755))?;
        std::os::unix::fs::chown(descriptor_path(&created), Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
