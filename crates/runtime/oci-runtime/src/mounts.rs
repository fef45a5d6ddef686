//! Rewrites a spec's mounts where libcontainer would treat them differently from runc.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use oci_spec::runtime::{LinuxNamespaceType, Mount, Spec};
use rustix::fs::FileType;
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags};

use crate::mount_attributes::{attach, clone_tree, map_ids, restrict};
use crate::mount_points::{
    DeferredVolume, check_destination, move_into_place, must_be_deferred, resolve_in_image,
};
use crate::{cgroup, namespaces};

/// Covered by a tmpfs, in a mount namespace that only the OCI runtime sees.
const STAGING_DIRECTORY: &str = "/tmp";

/// What is left to do inside the container, after libcontainer has mounted everything.
#[derive(Clone, Default)]
pub struct RemainingSteps {
    deferred: Vec<DeferredVolume>,
    /// A link's target and its path, such as `cpu,cpuacct` and `/sys/fs/cgroup/cpu`.
    cgroup_links: Vec<(PathBuf, PathBuf)>,
    has_read_only_cgroup_tmpfs: bool,
}

/// Returns the root directory to give to libcontainer. The container's cgroup must exist.
pub fn prepare(spec: &mut Spec, rootfs: &Path, steps: &mut RemainingSteps) -> Result<PathBuf> {
    let original = spec.mounts_mut().take().unwrap_or_default();
    // libcontainer would follow such a link on the host when it fills /dev.
    ensure!(!rootfs.join("dev").is_symlink(), "/dev is a symbolic link in the image");
    let mut mounts = Vec::new();
    let mut volumes = Vec::new();
    // The remaining steps for the cgroup's view must not act on a volume that covers it.
    let is_sys_replaced = original
        .iter()
        .any(|mount| is_bind(mount) && Path::new(cgroup::MOUNT_POINT).starts_with(mount.destination()));
    for mut mount in original {
        if mount.typ().as_deref() == Some("cgroup") {
            if !is_sys_replaced {
                mounts.extend(steps.cgroup_view(spec, mount)?);
            }
            continue;
        }
        if is_bind(&mount) {
            let destination = resolve_in_image(rootfs, mount.destination(), &volumes)?;
            mount.set_destination(destination.clone());
            check_destination(&mount)?;
            // A volume takes the place of a device node with its path.
            for devices in spec.linux_mut().iter_mut().flat_map(|linux| linux.devices_mut()) {
                devices.retain(|device| !device.path().starts_with(mount.destination()));
            }
            if must_be_deferred(&destination, &volumes) {
                let temporary = PathBuf::from(format!("/dev/.volume-{}", steps.deferred.len()));
                mount.set_destination(temporary.clone());
                steps.deferred.push(DeferredVolume { temporary, destination: destination.clone() });
            }
            volumes.push(destination);
        }
        mounts.push(mount);
    }
    let user_namespace =
        namespaces::find(spec, LinuxNamespaceType::User).and_then(|user| user.path().as_ref());
    let rootfs = match user_namespace {
        Some(path) => stage_for_user_namespace(&File::open(path)?, rootfs, &mut mounts)?,
        None => rootfs.to_owned(),
    };
    spec.set_mounts(Some(mounts));
    Ok(rootfs)
}

fn is_bind(mount: &Mount) -> bool {
    has_option(mount, "rbind") || has_option(mount, "bind")
}

fn has_option(mount: &Mount, name: &str) -> bool {
    mount.options().iter().flatten().any(|option| option == name)
}

impl RemainingSteps {
    /// The mounts that show a container its cgroup. On cgroup v1, libcontainer's are writable whatever the spec says.
    fn cgroup_view(&mut self, spec: &Spec, mount: Mount) -> Result<Vec<Mount>> {
        let bind = |source: PathBuf, destination: PathBuf| {
            let mut bind = mount.clone();
            bind.set_typ(Some("bind".to_owned())).set_source(Some(source)).set_destination(destination);
            bind.options_mut().get_or_insert_default().push("rbind".to_owned());
            bind
        };
        if cgroup::is_unified() {
            // Outside a cgroup namespace, a new mount would reset the options of the host's.
            return Ok(match namespaces::find(spec, LinuxNamespaceType::Cgroup) {
                Some(_) => vec![mount],
                None => vec![bind(cgroup::MOUNT_POINT.into(), mount.destination().clone())],
            });
        }
        let Some(path) = cgroup::path_of(spec) else { return Ok(Vec::new()) };
        let mut tmpfs = mount.clone();
        tmpfs.set_typ(Some("tmpfs".to_owned())).set_source(Some("tmpfs".into()));
        tmpfs.set_options(Some(["nosuid", "noexec", "nodev", "mode=755"].map(str::to_owned).into()));
        let mut mounts = vec![tmpfs];
        let hierarchies = cgroup::hierarchies()?.into_iter().filter(|root| root.join("tasks").exists());
        mounts.extend(hierarchies.map(|root| bind(cgroup::directory(&root, path), root)));
        for entry in std::fs::read_dir(cgroup::MOUNT_POINT)? {
            let path = entry?.path();
            if path.is_symlink() {
                self.cgroup_links.push((path.read_link()?, path));
            }
        }
        self.has_read_only_cgroup_tmpfs = has_option(&mount, "ro");
        Ok(mounts)
    }

    /// Runs inside the container, as its root.
    pub fn finish(&self) -> Result<()> {
        let root = pathrs::Root::open("/")?;
        // libcontainer has another name for this link.
        if root.resolve_nofollow("/dev/kcore").is_ok() {
            root.rename("/dev/kcore", "/dev/core", pathrs::flags::RenameFlags::empty())?;
        }
        for (target, link) in &self.cgroup_links {
            root.create(link, &pathrs::InodeType::Symlink(target.clone()))?;
        }
        if self.has_read_only_cgroup_tmpfs {
            restrict(root.resolve(cgroup::MOUNT_POINT)?, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }
        move_into_place(&root, &self.deferred)
    }
}

/// Mounts the root and all volumes where the root of a user namespace can reach them, and maps their IDs.
fn stage_for_user_namespace(user_namespace: &File, rootfs: &Path, mounts: &mut [Mount]) -> Result<PathBuf> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    let staged_path = |index: usize| Path::new(STAGING_DIRECTORY).join(index.to_string());
    // All are opened first, since some may be below the staging directory.
    let mut trees = vec![clone_tree(rootfs)?];
    for mount in mounts.iter_mut().filter(|mount| is_bind(mount)) {
        let source = mount.source_mut().replace(staged_path(trees.len())).context("a mount has no source")?;
        let tree = clone_tree(&source)?;
        if mount.uid_mappings().is_some() {
            map_ids(&tree, user_namespace).with_context(|| format!("failed to mount {source:?}"))?;
        }
        // Set from outside the user namespace, it cannot be undone inside.
        if has_option(mount, "ro") || has_option(mount, "rro") {
            restrict(&tree, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }
        trees.push(tree);
    }
    rustix::mount::mount("tmpfs", STAGING_DIRECTORY, "tmpfs", MountFlags::empty(), c"mode=711")
        .with_context(|| format!("failed to mount {STAGING_DIRECTORY}"))?;
    for (index, tree) in trees.iter().enumerate() {
        let path = staged_path(index);
        if FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode).is_dir() {
            std::fs::create_dir(&path)?;
        } else {
            File::create(&path)?;
        }
        attach(tree, &path)?;
    }
    Ok(staged_path(0))
}
