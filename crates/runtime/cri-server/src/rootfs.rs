//! The mounts in a container's directory: its root, its image volumes, and the volumes that its image declares.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::files::descriptor_path;
use image_store::{Layers, Store};
use oci_runtime::mount_trees;
use offload::PathExt;
use offload::fs::File;
use pathrs::error::ErrorKind;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

pub const ROOTFS: &str = "rootfs";
/// What the container has written to its root.
pub const UPPER: &str = "upper";
/// Each `VOLUME` can be a copy of most of the image. Further ones stay in the overlay.
const MAX_COPIED_VOLUMES: usize = 128;

/// Mounts layers for one container.
pub struct Mounter<'a> {
    pub directory: &'a Path,
    pub layers_directory: PathBuf,
    /// The pod's, if it has one.
    pub user_namespace: Option<File>,
}

impl Mounter<'_> {
    pub fn mount_root(&self, layers: &Layers) -> Result<PathBuf> {
        let root = self.create_directory(ROOTFS)?;
        let upper = self.create_directory(UPPER)?;
        self.create_directory("work")?;

        let directory = File::open(self.directory)?;
        self.with_layers(layers, |lower| {
            // The upper directory gives `/` its owner and mode.
            copy_owner_and_mode(&lower[0], &upper)?;

            // The real path may have commas and colons.
            let own = descriptor_path(&directory);
            let own = own.display();
            let options = vec![
                format!("upperdir={own}/{UPPER}"),
                format!("workdir={own}/work"),
                "index=off".to_owned(),
            ];
            mount_overlay(lower, &root, MountFlags::empty(), options)
        })?;

        offload::in_place(|| {
            rustix::mount::mount_change(&root, rustix::mount::MountPropagationFlags::PRIVATE)
        })?;
        Ok(root)
    }

    /// Mounts an image read-only, and returns the path of `sub_path` in it.
    pub fn mount_image_volume(&self, index: usize, layers: &Layers, sub_path: &str) -> Result<PathBuf> {
        let volume = self.create_directory(&image_volume(index))?;
        self.with_layers(layers, |lower| {
            let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
            match lower {
                // An overlay without an upper directory needs two layers. A bind mount would let a privileged container make
                // the layer writable.
                [only] => {
                    let directories = [File::open(only)?, File::open(&volume)?];
                    mount_overlay(&directories.each_ref().map(descriptor_path), &volume, flags, Vec::new())
                }
                _ => mount_overlay(lower, &volume, flags, Vec::new()),
            }
        })?;

        let found = pathrs::Root::open(&volume)?.resolve(Path::new("/").join(sub_path));
        let found = found
            .with_context(|| format!("ImageVolumeMountFailed: the image has no subpath {sub_path:?}"))?;
        Ok(offload::fs::read_link(descriptor_path(&found))?)
    }

    /// The source for a `VOLUME`: a copy of what the image has there. It is writable even if the root is not, and outside the
    /// overlay, so that a container engine can keep its own overlays in it.
    pub fn declared_volume(&self, index: usize, path: &Path) -> Result<PathBuf> {
        let root = self.directory.join(ROOTFS);
        let volume = self.directory.join(format!("volume-{index}"));

        match pathrs::Root::open(&root)?.resolve(path) {
            Ok(found) => {
                let in_image = offload::fs::read_link(descriptor_path(&found))?;
                ensure!(in_image != root, "it is the container's root");
                if index >= MAX_COPIED_VOLUMES {
                    return Ok(in_image);
                }
                image_store::unpack::copy_tree(&in_image, &volume)?;
            }
            Err(error) if error.kind() == ErrorKind::OsError(Some(Errno::NOENT.raw_os_error())) => {
                host::files::create_dir(&volume, 0o755)?;
                // In a user namespace, root has another ID on disk.
                let owner = root.stat()?;
                offload::fs::chown(&volume, Some(owner.uid()), Some(owner.gid()))?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(volume)
    }

    fn create_directory(&self, name: &str) -> Result<PathBuf> {
        let path = self.directory.join(name);
        offload::fs::create_dir(&path).with_context(|| format!("failed to create {}", path.display()))?;
        Ok(path)
    }

    /// Calls `mount` with the paths of the layers, which have the owners that the pod's user namespace needs.
    fn with_layers(&self, layers: &Layers, mount: impl FnOnce(&[PathBuf]) -> Result<()>) -> Result<()> {
        let mount_from = |parent: &Path| {
            let mut lower = Vec::new();
            for layer in layers.directories() {
                let name = layer.strip_prefix(&self.layers_directory)?;
                lower.push(parent.join(name));
            }
            mount(&lower)
        };
        let Some(user_namespace) = &self.user_namespace else { return mount_from(&self.layers_directory) };

        let tree = mount_trees::clone_tree(&self.layers_directory)?;
        mount_trees::map_ids(&tree, user_namespace)?;
        let mapped = self.create_directory("mapped-layers")?;
        mount_trees::attach(&tree, &mapped)?;

        let mounted = mount_from(&mapped);
        // The overlay keeps its own reference.
        unmount(&mapped)?;
        offload::fs::remove_dir(&mapped)?;
        mounted
    }
}

fn mount_overlay(layers: &[PathBuf], at: &Path, flags: MountFlags, mut options: Vec<String>) -> Result<()> {
    if Store::uses_user_xattrs() {
        options.push("userxattr".to_owned());
    }
    host::containers::overlay::mount_overlay(layers, at, flags, &options)
        .with_context(|| format!("failed to mount overlayfs at {}", at.display()))
}

fn copy_owner_and_mode(from: &Path, to: &Path) -> io::Result<()> {
    let original = from.stat()?;
    offload::fs::chown(to, Some(original.uid()), Some(original.gid()))?;
    offload::fs::set_permissions(to, original.permissions())
}

fn image_volume(index: usize) -> String {
    format!("image-{index}")
}

/// Unmounts the root and the image volumes of the container in `directory`.
pub fn unmount_overlays(directory: &Path, image_volumes: usize) -> Result<()> {
    unmount(&directory.join(ROOTFS))?;
    (0..image_volumes).try_for_each(|index| unmount(&directory.join(image_volume(index))))
}

/// Unmounts `path`, if it is a mount point.
pub fn unmount(path: &Path) -> Result<()> {
    match offload::in_place(|| rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("failed to unmount {}", path.display())),
    }
}
