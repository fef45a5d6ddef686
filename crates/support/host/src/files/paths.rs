//! Resolution of configured paths to the form that the kernel reports them in.

use std::io;
use std::path::{Path, PathBuf};

use offload::PathExt;

/// Makes `path` absolute and resolves its symlinks. Trailing components that do not exist yet are kept.
///
/// # Errors
/// A component is unreadable, or is a symlink to nothing, such as into a disk that is not mounted.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match path.real_path() {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_link() => resolve_parent(&path),
        resolved => resolved,
    }
}

/// Like [`resolve`], but never follows or even reads the last component, which may be a hung network mount.
pub fn resolve_parent(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(resolve(parent)?.join(name)),
        _ => path.real_path(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_are_resolved_as_far_as_the_path_exists() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().canonicalize().unwrap().join(name);
        std::fs::create_dir(at("disk")).unwrap();
        std::os::unix::fs::symlink("disk", at("link")).unwrap();
        std::os::unix::fs::symlink("unmounted", at("dangling")).unwrap();
        assert_eq!(resolve(&at("disk/../link/new/child")).unwrap(), at("disk/new/child"));
        assert_eq!(resolve_parent(&at("link")).unwrap(), at("link"));
        assert!(resolve(&at("dangling/child")).is_err());
    }
}
