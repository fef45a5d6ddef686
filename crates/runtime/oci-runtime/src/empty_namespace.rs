//! The mount namespace that most containers' start as a copy of. Unlike the host's, it does not grow with the number of pods.

use std::fs::File;
use std::path::Path;

use anyhow::Result;
use host::containers::plan::STAGING_DIRECTORY;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use crate::mount_trees::{attach, clone_tree};

/// The launcher works through /proc, and binds devices from /dev. In a user namespace, the kernel mounts a new procfs or sysfs
/// only if one is visible already.
const KEPT: [&str; 3] = ["/proc", "/sys", "/dev"];

/// The namespace lasts for as long as the file is open.
pub fn create() -> Result<File> {
    host::process::namespaces::on_own_thread(|thread| {
        thread.unshare(UnshareFlags::NEWNS)?;
        let namespace = File::open("/proc/thread-self/ns/mnt")?;
        replace_root()?;
        Ok(namespace)
    })?
}

fn replace_root() -> Result<()> {
    // What the host unmounts does not stay busy here, and nothing propagates back.
    rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    let trees = KEPT.iter().map(|path| clone_tree(Path::new(path))).collect::<Result<Vec<_>>>()?;

    // Any directory would do, and every host has this one.
    rustix::mount::mount("tmpfs", "/dev", "tmpfs", MountFlags::empty(), c"mode=755")?;
    std::env::set_current_dir("/dev")?;
    std::fs::create_dir(format!(".{STAGING_DIRECTORY}"))?;
    for (path, tree) in KEPT.iter().zip(&trees) {
        let mount_point = format!(".{path}");
        std::fs::create_dir(&mount_point)?;
        attach(tree, Path::new(&mount_point))?;
    }

    rustix::process::pivot_root(".", ".")?;
    Ok(rustix::mount::unmount(".", UnmountFlags::DETACH)?)
}
