//! Looks paths up in a stack of layer directories as overlayfs would, without mounting them.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::error::invalid_data;

/// The kernel's limit.
const MAX_SYMLINKS: usize = 40;
const MAX_DEPTH: usize = 128;

/// Whether this process is an ordinary user's, or outside the initial user namespace. A kernel without user namespaces has no map.
pub fn lacks_real_root() -> bool {
    static IS_INSIDE: LazyLock<bool> = LazyLock::new(|| {
        let map = fs::read_to_string("/proc/self/uid_map");
        map.is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
    });
    *IS_INSIDE || !host::system::access::is_root()
}

fn opaque_xattr() -> &'static str {
    if lacks_real_root() { "user.overlay.opaque" } else { "trusted.overlay.opaque" }
}

/// Hides what the lower layers have in this directory.
pub fn set_opaque(directory: &Path) -> io::Result<()> {
    Ok(rustix::fs::lsetxattr(directory, opaque_xattr(), b"y", XattrFlags::empty())?)
}

fn is_opaque(directory: &Path) -> io::Result<bool> {
    match rustix::fs::lgetxattr(directory, opaque_xattr(), &mut [0_u8; 1]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

pub fn metadata_if_present(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub struct Found {
    /// On the host.
    pub path: PathBuf,
    pub metadata: Metadata,
}

/// The visible file at a clean, relative path in `layers`, which start with the top. Follows no symlink.
pub fn find(layers: &[PathBuf], relative: &Path) -> io::Result<Option<Found>> {
    for layer in layers {
        let mut path = layer.clone();
        let mut hides_lower_layers = false;
        let mut names = relative.iter().peekable();
        while let Some(name) = names.next() {
            path.push(name);
            let Some(metadata) = metadata_if_present(&path)? else { break };
            if names.peek().is_none() && !is_whiteout(&metadata) {
                return Ok(Some(Found { path, metadata }));
            }
            if !metadata.is_dir() {
                return Ok(None);
            }
            hides_lower_layers |= layers.len() > 1 && is_opaque(&path)?;
        }

        if hides_lower_layers {
            break;
        }
    }
    Ok(None)
}

/// Follows symlinks as if `layers` were the root directory. The result is clean and relative, and need not exist.
pub fn resolve(layers: &[PathBuf], path: &Path) -> io::Result<PathBuf> {
    let mut pending: Vec<OsString> = path.iter().rev().map(OsString::from).collect();
    let mut resolved = PathBuf::new();
    let mut symlink_count = 0;
    while let Some(name) = pending.pop() {
        if name == "/" {
            resolved.clear();
        } else if name == ".." {
            resolved.pop();
        } else if name != "." {
            resolved.push(name);
            if let Some(link) = find(layers, &resolved)?
                && link.metadata.is_symlink()
            {
                resolved.pop();
                pending.extend(fs::read_link(link.path)?.iter().rev().map(OsString::from));
                symlink_count += 1;
            }
        }

        if symlink_count > MAX_SYMLINKS {
            return Err(Errno::LOOP.into());
        }
        if resolved.iter().count() + pending.len() > MAX_DEPTH {
            return Err(invalid_data("the path is more than 128 directories deep"));
        }
    }
    Ok(resolved)
}
