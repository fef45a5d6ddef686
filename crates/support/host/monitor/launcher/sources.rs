//! Creates a container's mount namespace with the privileges of the host, and brings the sources of its mounts within reach.
//!
//! A new mount namespace is a copy of the current one, and the host's grows with every pod. So most containers start from a nearly
//! empty one, to which copies of their root and their volumes are attached.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::error::Context;
use super::mount_points::is_directory;
use crate::plan::{FileSystem, Mount, STAGING_DIRECTORY};
use crate::system::files::descriptor_path;
use crate::system::mounts::{self, ATTR_RDONLY, Extent, MS_BIND, MS_RDONLY, MS_REC, MS_SLAVE};
use crate::system::privileges::{self, CLONE_NEWNS};

const ELOOP: i32 = 40;

pub struct Sources<'a> {
    pub plan: &'a FileSystem,
    pub root: PathBuf,
    /// One for each of the plan's mounts; `None` unless that is a bind mount.
    pub of_mounts: Vec<Option<PathBuf>>,
}

impl<'a> Sources<'a> {
    /// Moves this process to a new mount namespace.
    pub fn in_new_namespace(
        plan: &'a FileSystem,
        empty_namespace: Option<&File>,
        user_namespace: Option<&File>,
    ) -> io::Result<Self> {
        if let Some(empty) = empty_namespace {
            let host = File::open("/proc/self/ns/mnt")?;
            let trees = Trees::clone(plan, user_namespace)?;
            privileges::join_namespace(empty, CLONE_NEWNS)?;
            create_namespace()?;
            match trees.stage() {
                // A volume holds the file of a mount namespace, as snapd keeps them in /run. Only a copy of the host's leaves it out.
                Err(error) if error.raw_os_error() == Some(ELOOP) => {
                    privileges::join_namespace(&host, CLONE_NEWNS)?
                }
                staged => return staged.context("failed to prepare the volumes"),
            }
        }

        create_namespace()?;
        if user_namespace.is_none() {
            return Ok(Self::in_place(plan));
        }
        // The root of a user namespace cannot reach the originals.
        mounts::set_propagation(Path::new("/"), MS_SLAVE | MS_REC)?;
        Trees::clone(plan, user_namespace)?.stage().context("failed to prepare the volumes")
    }

    /// The sources in a copy of the host's namespace.
    fn in_place(plan: &'a FileSystem) -> Self {
        let source_of = |mount: &Mount| (mount.flags & MS_BIND != 0).then(|| mount.source.clone());
        Self { plan, root: plan.root.clone(), of_mounts: plan.mounts.iter().map(source_of).collect() }
    }
}

/// Copies of the root and of the sources, which are attached nowhere.
struct Trees<'a> {
    plan: &'a FileSystem,
    root: File,
    of_mounts: Vec<Option<File>>,
}

impl<'a> Trees<'a> {
    fn clone(plan: &'a FileSystem, user_namespace: Option<&File>) -> io::Result<Self> {
        let root = mounts::clone_tree(&plan.root, Extent::WholeTree)
            .context("failed to mount the container's root")?;

        let mut of_mounts = Vec::new();
        for mount in &plan.mounts {
            if mount.flags & MS_BIND == 0 {
                of_mounts.push(None);
                continue;
            }
            let tree = in_mount_context(clone_source(mount), mount)?;
            if let Some(user_namespace) = user_namespace {
                in_mount_context(adapt_to(user_namespace, &tree, mount), mount)?;
            }
            of_mounts.push(Some(tree));
        }
        Ok(Self { plan, root, of_mounts })
    }

    /// Attaches them to a new tmpfs. No mount of this namespace may be shared.
    fn stage(self) -> io::Result<Sources<'a>> {
        let directory = Path::new(STAGING_DIRECTORY);
        mounts::mount(Path::new("tmpfs"), directory, "tmpfs", 0, "mode=711")?;
        let root = attach_at(&self.root, directory.join("root"))?;

        let mut of_mounts = Vec::new();
        for (index, tree) in self.of_mounts.iter().enumerate() {
            of_mounts.push(match tree {
                Some(tree) => Some(attach_at(tree, directory.join(index.to_string()))?),
                None => None,
            });
        }

        // The copy of a shared mount is its peer, so whatever is mounted in it would appear on the host.
        mounts::set_propagation(directory, MS_SLAVE | MS_REC)?;
        Ok(Sources { plan: self.plan, root, of_mounts })
    }
}

/// Names the mount in an error, as runc does.
pub fn in_mount_context<T>(outcome: io::Result<T>, mount: &Mount) -> io::Result<T> {
    outcome.context(format_args!("error mounting {:?} to rootfs at {:?}", mount.source, mount.destination))
}

/// Nothing is mounted below a file, and the search for that would visit every pod's mounts.
pub fn extent_of(source: &File, flags: u64) -> io::Result<Extent> {
    Ok(if flags & MS_REC != 0 && is_directory(source)? { Extent::WholeTree } else { Extent::TopMount })
}

fn create_namespace() -> io::Result<()> {
    privileges::create_namespaces(CLONE_NEWNS).context("failed to create the mount namespace")
}

fn clone_source(mount: &Mount) -> io::Result<File> {
    let source = mounts::open_source(&mount.source)?;
    mounts::clone_tree(&descriptor_path(&source), extent_of(&source, mount.flags)?)
}

fn adapt_to(user_namespace: &File, tree: &File, mount: &Mount) -> io::Result<()> {
    if mount.is_id_mapped {
        mounts::map_ids(tree, user_namespace)
            .context("the file system does not support ID-mapped mounts, which `hostUsers: false` needs")?;
    }

    // Set from outside the user namespace, it cannot be undone inside.
    if mount.tree_attributes & ATTR_RDONLY != 0 {
        mounts::change_attributes(tree, ATTR_RDONLY, 0, Extent::WholeTree)?;
    } else if mount.flags & MS_RDONLY != 0 {
        mounts::restrict(tree, ATTR_RDONLY)?;
    }
    Ok(())
}

/// Creates the mount point, and returns its path.
fn attach_at(tree: &File, path: PathBuf) -> io::Result<PathBuf> {
    let mount_point = if is_directory(tree)? {
        std::fs::create_dir(&path)?;
        File::open(&path)?
    } else {
        File::create(&path)?
    };
    mounts::attach(tree, &mount_point)?;
    Ok(path)
}
