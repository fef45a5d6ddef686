//! The root of a process without a mount namespace of its own, which is a sandbox's if no container can see it.
//!
//! A new mount namespace is a copy of the host's, with the mounts of all pods, and each of them is then unmounted again.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use oci_spec::runtime::{LinuxNamespaceType, Spec};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::devices::NullDevice;
use crate::mount_attributes::{clone_tree, restrict};
use crate::mounts::MountPlan;
use crate::{namespaces, sysctls};

pub fn is_requested(spec: &Spec) -> bool {
    namespaces::find(spec, LinuxNamespaceType::Mount).is_none()
}

/// Sets the sysctls, and changes the root to a read-only mount that is attached nowhere. So `..` leads nowhere either, not even
/// for another process that starts at this one's `/proc/PID/root`.
pub fn enter(spec: &Spec, plan: &MountPlan) -> Result<()> {
    ensure!(plan.mounts.is_empty() && spec.hooks().is_none(), "mounts and hooks need a mount namespace");
    set_sysctls(spec)?;
    NullDevice::OfHost.replace_stdin()?;

    let root = clone_tree(&plan.rootfs)?;
    restrict(&root, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    rustix::process::fchdir(&root)?;
    rustix::process::chroot(".").context("failed to change the root")
}

/// Uses a /proc of its own, because the host's may be read-only.
fn set_sysctls(spec: &Spec) -> Result<()> {
    let context = rustix::mount::fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let proc = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
        .context("failed to mount /proc")?;

    let linux = spec.linux().as_ref().context("the spec has no Linux section")?;
    sysctls::set_all(linux, |file: &Path| {
        let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(rustix::fs::openat2(&proc, file, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), rules)?)
    })
}
