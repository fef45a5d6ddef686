//! Reads and sets owners, modes, times and extended attributes.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::sync::Once;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::overlay::{Found, lacks_real_root};
use crate::tar_reader::{Attributes, Kind, Xattr};

const SET_ID_BITS: u32 = 0o6000;
/// The kernel's limit on a value, and on the list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;

/// Sets the attributes of a file that was just created as `kind`.
pub fn apply(path: &Path, kind: &Kind, attributes: &Attributes) -> io::Result<()> {
    let mut mode = attributes.mode;
    // The owner comes first, because changing it clears set-ID bits and capabilities.
    match lchown(path, Some(attributes.uid), Some(attributes.gid)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput && lacks_real_root() => {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    "files of images belong to root if the user namespace does not map their owner"
                )
            });
            // They would grant root in place of the intended user.
            mode &= !SET_ID_BITS;
        }
        // An ordinary user only takes a program out of the image, and must be able to remove the rest.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !host::system::access::is_root() => {
            mode = mode & !SET_ID_BITS | 0o700;
        }
        result => result?,
    }

    for xattr in &attributes.xattrs {
        set_xattr(path, kind, xattr)?;
    }
    // chmod would follow the link.
    if !matches!(kind, Kind::Symlink(_)) {
        host::files::set_mode(path, mode)?;
    }
    Ok(rustix::fs::utimensat(CWD, path, &timestamps(attributes.modified), AtFlags::SYMLINK_NOFOLLOW)?)
}

pub fn timestamps(modified: Timespec) -> Timestamps {
    Timestamps { last_access: modified, last_modification: modified }
}

fn set_xattr(path: &Path, kind: &Kind, xattr: &Xattr) -> io::Result<()> {
    let name = xattr.name.as_bytes();
    // With these, a layer could give instructions to overlayfs.
    if name.starts_with(b"trusted.") || name.starts_with(b"user.overlay.") {
        return Ok(());
    }
    let Err(error) = rustix::fs::lsetxattr(path, &xattr.name, &xattr.value, XattrFlags::empty()) else {
        return Ok(());
    };

    // Images carry attributes of other systems, and Linux allows `user.` only on files and directories.
    let is_unsupported = match error {
        Errno::NOTSUP => true,
        Errno::PERM | Errno::INVAL => lacks_real_root() || !matches!(kind, Kind::File | Kind::Directory),
        _ => false,
    };
    if !is_unsupported {
        return Err(io::Error::new(error.kind(), format!("failed to set {:?}: {error}", xattr.name)));
    }

    static WARNING: Once = Once::new();
    WARNING.call_once(|| tracing::warn!(?path, name = ?xattr.name, %error, "leaving out extended attributes that this node cannot store"));
    Ok(())
}

pub fn read(file: &Found) -> io::Result<Attributes> {
    let mut names = vec![0_u8; MAX_XATTR_BYTES];
    let names_length = match rustix::fs::llistxattr(&file.path, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        result => result?,
    };

    let mut xattrs = Vec::new();
    for name in names[..names_length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let name = OsStr::from_bytes(name).to_owned();
        let mut buffer = vec![0_u8; MAX_XATTR_BYTES];
        let length = rustix::fs::lgetxattr(&file.path, &name, &mut buffer[..])?;
        xattrs.push(Xattr { name, value: buffer[..length].to_vec() });
    }

    let metadata = &file.metadata;
    Ok(Attributes {
        uid: metadata.uid(),
        gid: metadata.gid(),
        mode: metadata.mode() & 0o7777,
        modified: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
        xattrs,
    })
}
