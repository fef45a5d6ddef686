//! The mount option `tmpcopyup`, which fills a new tmpfs with the files that it covers.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use crate::system::files::{self, O_NOFOLLOW, O_PATH, S_IFMT, descriptor_path};

/// Each file is opened once and then used by its descriptor, since another container may swap it for a link.
pub fn copy_entries(source: &File, destination: &File) -> io::Result<()> {
    for entry in descriptor_path(source).read_dir()? {
        let name = entry?.file_name();
        let open_in = |directory| files::open(Some(directory), Path::new(&name), O_PATH | O_NOFOLLOW, 0);

        let original = open_in(source)?;
        let metadata = original.metadata()?;
        if metadata.is_symlink() {
            files::create_link(destination, &name, &files::read_link(&original)?)?;
        } else if metadata.is_dir() {
            files::create_directory(destination, &name, 0o700)?;
        } else {
            files::create_node(destination, &name, metadata.mode() & S_IFMT | 0o600, metadata.rdev())?;
        }

        let copy = open_in(destination)?;
        if metadata.is_dir() {
            copy_entries(&original, &copy)?;
        } else if metadata.is_file() {
            io::copy(
                &mut File::open(descriptor_path(&original))?,
                &mut File::create(descriptor_path(&copy))?,
            )?;
        }

        let path = descriptor_path(destination).join(&name);
        std::os::unix::fs::lchown(path, Some(metadata.uid()), Some(metadata.gid()))?;
        if !metadata.is_symlink() {
            std::fs::set_permissions(
                descriptor_path(&copy),
                Permissions::from_mode(metadata.mode() & 0o7777),
            )?;
        }
    }
    Ok(())
}
