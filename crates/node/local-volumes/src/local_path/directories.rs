//! What the kubelet keeps in a base directory beside the volumes, and the record of the base directories that have any of it.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use node_files::paths::Paths;
use offload::{IoMutex, PathExt};

/// The owner of what root creates on a share with `root_squash`.
const NOBODY: u32 = 65534;

/// The storage directories, and the other base directories that were recorded.
pub(super) fn all_bases(paths: &Paths) -> io::Result<Vec<PathBuf>> {
    let mut bases = paths.all_storage_dirs();
    for link in node_files::files::list(&paths.base_links())? {
        let base = offload::fs::read_link(link)?;
        if !bases.contains(&base) {
            bases.push(base);
        }
    }
    Ok(bases)
}

pub(super) fn record_base(paths: &Paths, base: &Path) -> io::Result<()> {
    static NUMBERING: IoMutex<()> = IoMutex::new(());
    let _numbering = NUMBERING.lock();
    if all_bases(paths)?.iter().any(|known| known == base) {
        return Ok(());
    }

    let links = paths.base_links();
    offload::fs::create_dir_all(&links)?;
    let mut names = (0..u32::MAX).map(|number| links.join(number.to_string()));
    let unused = names.find(|link| link.lstat().is_err()).ok_or(io::ErrorKind::StorageFull)?;
    offload::fs::symlink(base, unused)?;
    sync_directory(&links)
}

/// Whether `directory` exists. Fails if it is a link, or if a user other than the owner of `base` has created it, as anyone can in a
/// base directory such as `/tmp`.
pub(super) fn check_own(base: &Path, directory: &Path) -> io::Result<bool> {
    let found = match directory.lstat() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        found => found?,
    };

    let owners = [rustix::process::geteuid().as_raw(), base.stat()?.uid(), NOBODY];
    if found.is_dir() && owners.contains(&found.uid()) {
        return Ok(true);
    }
    Err(io::Error::other(format!("{} is not a directory of root's", directory.display())))
}

/// Durably creates a directory in `base` that only root can enter.
pub(super) fn create_private(base: &Path, name: &str) -> io::Result<PathBuf> {
    let directory = base.join(name);
    check_own(base, &directory)?;
    host::files::create_dir(&directory, 0o700)?;

    // Another user may have been faster.
    check_own(base, &directory)?;
    sync_directory(base)?;
    Ok(directory)
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    offload::fs::File::open(directory)?.sync_all()
}

/// Durably gives a directory an unused name.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    if to.lstat().is_ok() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    offload::fs::rename(from, to)?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}
