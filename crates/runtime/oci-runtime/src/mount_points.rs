//! Where volumes are mounted. Images and volumes can hold symbolic links, and libcontainer follows those in the container's
//! root as paths of the host if a volume covers that root.

use std::fs::Permissions;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use oci_spec::runtime::Mount;
use pathrs::{InodeType, Root};
use rustix::fs::{AtFlags, FileType, PROC_SUPER_MAGIC, StatxFlags};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, UnmountFlags};

use crate::mount_attributes::clone_tree;

/// Files in /proc that a volume may cover, as lxcfs does.
const COVERABLE_IN_PROC: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "net/dev",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "uptime",
];
/// What libcontainer creates in /dev after all mounts. The empty name is /dev itself.
const CREATED_IN_DEV: [&str; 8] = ["", "full", "null", "ptmx", "random", "tty", "urandom", "zero"];

/// A volume that libcontainer mounts elsewhere, and that is moved once the host's files are out of reach.
#[derive(Clone)]
pub struct DeferredVolume {
    pub temporary: PathBuf,
    pub destination: PathBuf,
}

/// Follows the image's links in `path`, until it enters a file system that covers the image.
pub fn resolve_in_image(rootfs: &Path, path: &Path, volumes: &[PathBuf]) -> Result<PathBuf> {
    let mut resolved = PathBuf::from("/");
    for name in path.strip_prefix("/")? {
        let mut covering =
            ["/dev", "/proc", "/sys"].map(Path::new).into_iter().chain(volumes.iter().map(PathBuf::as_path));
        let is_covered = covering.any(|mount_point| resolved.starts_with(mount_point));
        resolved.push(name);
        if !is_covered {
            resolved = Path::new("/").join(safe_path::scoped_resolve(rootfs, &resolved)?);
        }
    }
    Ok(resolved)
}

pub fn check_destination(volume: &Mount) -> Result<()> {
    let destination = volume.destination();
    ensure!(destination != Path::new("/"), "a volume cannot be mounted on the container's root");
    let Ok(file) = destination.strip_prefix("/proc") else { return Ok(()) };
    let source = rustix::fs::statfs(volume.source().as_ref().context("a mount has no source")?)?;
    let is_host_proc = file == Path::new("") && source.f_type == PROC_SUPER_MAGIC;
    let is_coverable = COVERABLE_IN_PROC.iter().any(|coverable| file == Path::new(coverable));
    ensure!(is_host_proc || is_coverable, "{destination:?} cannot be mounted because it is inside /proc");
    Ok(())
}

/// Inside an earlier volume, another container can change the links at any moment. In a volume at /dev, libcontainer would
/// create device nodes and replace the host's `ptmx`.
pub fn must_be_deferred(destination: &Path, earlier_volumes: &[PathBuf]) -> bool {
    earlier_volumes.iter().any(|volume| destination.starts_with(volume))
        || CREATED_IN_DEV.iter().any(|name| destination == Path::new("/dev").join(name))
}

/// Runs inside the container.
pub fn move_into_place(root: &Root, volumes: &[DeferredVolume]) -> Result<()> {
    // All are taken first, because one of them may cover /dev.
    let trees: Vec<_> = volumes.iter().map(|volume| take_tree(&volume.temporary)).collect::<Result<_>>()?;
    for (tree, DeferredVolume { destination, .. }) in trees.iter().zip(volumes) {
        attach_beneath(root, tree, destination)
            .with_context(|| format!("failed to mount {destination:?}"))?;
    }
    Ok(())
}

fn take_tree(temporary: &Path) -> Result<OwnedFd> {
    let tree = clone_tree(temporary)?;
    // Otherwise the unmounting of its submounts could propagate to the host.
    rustix::mount::mount_change(temporary, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    rustix::mount::unmount(temporary, UnmountFlags::DETACH)?;
    if temporary.is_dir() {
        std::fs::remove_dir(temporary)?;
    } else {
        std::fs::remove_file(temporary)?;
    }
    Ok(tree)
}

fn attach_beneath(root: &Root, tree: &OwnedFd, destination: &Path) -> Result<()> {
    let mut created = Ok(());
    if root.resolve(destination).is_err() {
        let is_directory = FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode).is_dir();
        let directory = destination.parent().filter(|_| !is_directory).unwrap_or(destination);
        root.mkdir_all(directory, &Permissions::from_mode(0o755))?;
        if !is_directory {
            created = root.create(destination, &InodeType::File(Permissions::from_mode(0o644)));
        }
    }
    // Another container of the pod may have created it meanwhile.
    let mount_point = root.resolve(destination).map_err(|error| created.err().unwrap_or(error))?;
    ensure!(rustix::fs::fstatfs(&mount_point)?.f_type != PROC_SUPER_MAGIC, "it is inside /proc");
    let wanted = StatxFlags::INO | StatxFlags::MNT_ID;
    let found = rustix::fs::statx(&mount_point, "", AtFlags::EMPTY_PATH, wanted)?;
    let top = rustix::fs::statx(root, "", AtFlags::EMPTY_PATH, wanted)?;
    ensure!(found.stx_mnt_id != top.stx_mnt_id || found.stx_ino != top.stx_ino, "it is the container's root");
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(rustix::mount::move_mount(tree, "", &mount_point, "", flags)?)
}
