//! Prepares a spec's mounts with the privileges of the host: the view of the cgroup, and what a user namespace needs.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use libcontainer::rootfs::utils::is_bind;
use oci_spec::runtime::{LinuxNamespaceType, Mount, Spec};
use offload::PathExt;
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags};

use crate::mount_attributes::{Extent, adding, attach, clone_tree, map_ids, restrict, set_attributes};
use crate::mount_points::is_directory;
use crate::{cgroup, namespaces};

/// Covered by a tmpfs, in a mount namespace that only the OCI runtime sees.
const STAGING_DIRECTORY: &str = "/tmp";

/// What to mount, with sources that the container's first process can reach.
pub struct MountPlan {
    pub rootfs: PathBuf,
    pub mounts: Vec<Mount>,
    pub cgroup_links: Vec<Link>,
}

/// A symbolic link, such as from `/sys/fs/cgroup/cpu` to `cpu,cpuacct`.
pub struct Link {
    pub path: PathBuf,
    pub target: PathBuf,
}

impl MountPlan {
    /// The container's cgroup must exist.
    pub fn prepare(spec: &Spec, bundle: &Path) -> Result<Self> {
        let rootfs = bundle.join(spec.root().as_ref().context("the spec has no root")?.path());
        let mut plan = Self { rootfs, mounts: Vec::new(), cgroup_links: Vec::new() };

        let requested = spec.mounts().as_deref().unwrap_or_default();
        // The view of the cgroup must not be set up in a volume that covers its place.
        let is_sys_replaced = requested
            .iter()
            .any(|mount| is_bind(mount) && Path::new(cgroup::MOUNT_POINT).starts_with(mount.destination()));
        for mount in requested {
            if mount.typ().as_deref() != Some("cgroup") {
                plan.mounts.push(mount.clone());
            } else if !is_sys_replaced {
                plan.add_cgroup_view(spec, mount)?;
            }
        }

        let user_namespace =
            namespaces::find(spec, LinuxNamespaceType::User).and_then(|user| user.path().as_ref());
        if let Some(path) = user_namespace {
            plan.rootfs = stage_for_user_namespace(&File::open(path)?, &plan.rootfs, &mut plan.mounts)?;
        }
        Ok(plan)
    }

    /// Adds the mounts that show a container its cgroup.
    fn add_cgroup_view(&mut self, spec: &Spec, mount: &Mount) -> Result<()> {
        let variant = |kind: &str, source: &Path, option: Option<&str>| {
            let mut variant = mount.clone();
            variant.set_typ(Some(kind.to_owned())).set_source(Some(source.to_owned()));
            variant.options_mut().get_or_insert_default().extend(option.map(str::to_owned));
            variant
        };

        if cgroup::is_unified() {
            // Outside a cgroup namespace, a new mount would reset the options of the host's.
            self.mounts.push(match namespaces::find(spec, LinuxNamespaceType::Cgroup) {
                Some(_) => variant("cgroup2", Path::new("cgroup"), None),
                None => variant("bind", Path::new(cgroup::MOUNT_POINT), Some("rbind")),
            });
            return Ok(());
        }

        let Some(path) = cgroup::path_of(spec) else { return Ok(()) };
        self.mounts.push(variant("tmpfs", Path::new("tmpfs"), Some("mode=755")));
        for root in cgroup::hierarchies()?.into_iter().filter(|root| root.join("tasks").exists()) {
            let mut hierarchy = variant("bind", &cgroup::directory(&root, path), Some("rbind"));
            hierarchy.set_destination(root);
            self.mounts.push(hierarchy);
        }

        for entry in std::fs::read_dir(cgroup::MOUNT_POINT)? {
            let path = entry?.path();
            if path.is_link() {
                self.cgroup_links.push(Link { target: path.read_link()?, path });
            }
        }
        Ok(())
    }
}

pub fn has_option(mount: &Mount, name: &str) -> bool {
    mount.options().iter().flatten().any(|option| option == name)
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
        if has_option(mount, "rro") {
            set_attributes(&tree, &adding(MountAttrFlags::MOUNT_ATTR_RDONLY), Extent::WholeTree)?;
        } else if has_option(mount, "ro") {
            restrict(&tree, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }
        trees.push(tree);
    }

    rustix::mount::mount("tmpfs", STAGING_DIRECTORY, "tmpfs", MountFlags::empty(), c"mode=711")
        .with_context(|| format!("failed to mount {STAGING_DIRECTORY}"))?;
    for (index, tree) in trees.iter().enumerate() {
        let path = staged_path(index);
        if is_directory(tree)? {
            std::fs::create_dir(&path)?;
        } else {
            File::create(&path)?;
        }
        attach(tree, &path)?;
    }
    Ok(staged_path(0))
}
