//! The options of a mount, as the OCI runtime specification lists them under "Linux mount options".

use anyhow::{Context, Result, ensure};
use host::containers::plan::Mount;
use libc::{
    MOUNT_ATTR__ATIME, MOUNT_ATTR_NOATIME, MOUNT_ATTR_NODEV, MOUNT_ATTR_NODIRATIME, MOUNT_ATTR_NOEXEC,
    MOUNT_ATTR_NOSUID, MOUNT_ATTR_NOSYMFOLLOW, MOUNT_ATTR_RDONLY, MOUNT_ATTR_RELATIME,
    MOUNT_ATTR_STRICTATIME, MS_BIND, MS_REC,
};
use oci_spec::runtime as oci;

/// The option that sets a flag, the one that clears it, and the flag.
const FLAGS: [(&str, &str, u64); 10] = [
    ("ro", "rw", libc::MS_RDONLY),
    ("nosuid", "suid", libc::MS_NOSUID),
    ("nodev", "dev", libc::MS_NODEV),
    ("noexec", "exec", libc::MS_NOEXEC),
    ("sync", "async", libc::MS_SYNCHRONOUS),
    ("mand", "nomand", libc::MS_MANDLOCK),
    ("noatime", "atime", libc::MS_NOATIME),
    ("nodiratime", "diratime", libc::MS_NODIRATIME),
    ("relatime", "norelatime", libc::MS_RELATIME),
    ("strictatime", "nostrictatime", libc::MS_STRICTATIME),
];
/// The same for a whole tree.
const TREE_ATTRIBUTES: [(&str, &str, u64); 9] = [
    ("rro", "rrw", MOUNT_ATTR_RDONLY),
    ("rnosuid", "rsuid", MOUNT_ATTR_NOSUID),
    ("rnodev", "rdev", MOUNT_ATTR_NODEV),
    ("rnoexec", "rexec", MOUNT_ATTR_NOEXEC),
    ("rnoatime", "ratime", MOUNT_ATTR_NOATIME),
    ("rnodiratime", "rdiratime", MOUNT_ATTR_NODIRATIME),
    ("rrelatime", "rnorelatime", MOUNT_ATTR_RELATIME),
    ("rstrictatime", "rnostrictatime", MOUNT_ATTR_STRICTATIME),
    ("rnosymfollow", "rsymfollow", MOUNT_ATTR_NOSYMFOLLOW),
];
/// The option for one mount, the one for a whole tree, and the flag.
const PROPAGATION: [(&str, &str, u64); 4] = [
    ("private", "rprivate", libc::MS_PRIVATE),
    ("slave", "rslave", libc::MS_SLAVE),
    ("shared", "rshared", libc::MS_SHARED),
    ("unbindable", "runbindable", libc::MS_UNBINDABLE),
];

pub fn is_bind(mount: &Mount) -> bool {
    mount.flags & MS_BIND != 0
}

pub fn parse(requested: &oci::Mount) -> Result<Mount> {
    let kind = requested.typ().clone().unwrap_or_default();
    let mut mount = Mount {
        flags: if kind == "bind" { MS_BIND } else { 0 },
        kind,
        source: requested.source().clone().context("a mount has no source")?,
        destination: requested.destination().clone(),
        is_id_mapped: requested.uid_mappings().is_some(),
        ..Mount::default()
    };

    let mut data = Vec::new();
    for option in requested.options().iter().flatten() {
        if !apply(&mut mount, option) {
            data.push(option.as_str());
        }
    }
    mount.data = data.join(",");
    ensure!(!mount.copies_up || mount.kind == "tmpfs", "tmpcopyup can be used only with tmpfs");
    Ok(mount)
}

/// Returns false if the option is for the file system.
fn apply(mount: &mut Mount, option: &str) -> bool {
    if let Some((flag, is_set)) = look_up(&FLAGS, option) {
        mount.flags = if is_set { mount.flags | flag } else { mount.flags & !flag };
    } else if let Some((flag, is_single)) = look_up(&PROPAGATION, option) {
        mount.propagation.push(if is_single { flag } else { flag | MS_REC });
    } else if let Some((attribute, is_set)) = look_up(&TREE_ATTRIBUTES, option) {
        *if is_set { &mut mount.tree_attributes } else { &mut mount.cleared_tree_attributes } |= attribute;
        // The rules for access times are the values of one field, which the kernel replaces as a whole.
        if attribute & MOUNT_ATTR__ATIME == attribute {
            mount.cleared_tree_attributes |= MOUNT_ATTR__ATIME;
        }
    } else {
        match option {
            "bind" => mount.flags |= MS_BIND,
            "rbind" => mount.flags |= MS_BIND | MS_REC,
            "dirsync" => mount.flags |= libc::MS_DIRSYNC,
            "remount" => mount.flags |= libc::MS_REMOUNT,
            "tmpcopyup" => mount.copies_up = true,
            // The mount's mappings decide that.
            "defaults" | "idmap" | "ridmap" => {}
            _ => return false,
        }
    }
    true
}

/// The bits of an option, and whether it is the first of its pair.
fn look_up(table: &[(&str, &str, u64)], option: &str) -> Option<(u64, bool)> {
    let (first, _, bits) = table.iter().find(|(first, second, _)| *first == option || *second == option)?;
    Some((*bits, *first == option))
}
