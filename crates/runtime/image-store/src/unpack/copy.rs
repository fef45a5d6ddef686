//! Copies a part of an image, with all that a layer can say about a file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, SeekFrom};
use rustix::io::Errno;

use super::attributes;
use super::overlay::Found;
use crate::error::invalid_data;
use crate::tar_reader::Kind;

/// Creates `destination` as a copy of `source`, following no link. Nobody else may write to either meanwhile.
pub fn copy_tree(source: &Path, destination: &Path) -> io::Result<()> {
    let mut pending = vec![(source.to_owned(), destination.to_owned())];
    let mut directories = Vec::new();
    let mut copies_by_inode: BTreeMap<_, PathBuf> = BTreeMap::new();

    while let Some((path, copy)) = pending.pop() {
        let original = Found { metadata: path.symlink_metadata()?, path };
        let inode = (original.metadata.dev(), original.metadata.ino());

        if original.metadata.is_dir() {
            fs::create_dir(&copy)?;
            for entry in original.path.read_dir()? {
                let entry = entry?;
                pending.push((entry.path(), copy.join(entry.file_name())));
            }
            directories.push((original, copy));
        } else if let Some(earlier) = copies_by_inode.get(&inode) {
            fs::hard_link(earlier, &copy)?;
        } else {
            let kind = copy_file(&original, &copy)?;
            copy_attributes(&original, &kind, &copy)?;
            if original.metadata.nlink() > 1 {
                copies_by_inode.insert(inode, copy);
            }
        }
    }

    // Last, because new entries change a directory's time and inherit its default ACL.
    for (original, copy) in &directories {
        copy_attributes(original, &Kind::Directory, copy)?;
    }
    Ok(())
}

fn copy_file(original: &Found, copy: &Path) -> io::Result<Kind> {
    let file_type = FileType::from_raw_mode(original.metadata.mode());
    let device = original.metadata.rdev();
    let kind = match file_type {
        FileType::RegularFile => Kind::File,
        FileType::Symlink => Kind::Symlink(original.path.read_link()?),
        FileType::CharacterDevice => Kind::CharacterDevice(device),
        FileType::BlockDevice => Kind::BlockDevice(device),
        FileType::Fifo => Kind::Fifo,
        _ => return Err(invalid_data("a file has a type that no layer can hold")),
    };

    match &kind {
        Kind::File => copy_content(&File::open(&original.path)?, File::create_new(copy)?)?,
        Kind::Symlink(target) => std::os::unix::fs::symlink(target, copy)?,
        _ => rustix::fs::mknodat(CWD, copy, file_type, Mode::empty(), device)?,
    }
    Ok(kind)
}

/// Keeps holes, or a small image could fill the disk.
fn copy_content(original: &File, mut copy: File) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match rustix::fs::seek(original, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return copy.set_len(original.metadata()?.len()),
            start => start?,
        };
        end = rustix::fs::seek(original, SeekFrom::Hole(start))?;

        rustix::fs::seek(original, SeekFrom::Start(start))?;
        rustix::fs::seek(&copy, SeekFrom::Start(start))?;
        io::copy(&mut original.take(end - start), &mut copy)?;
    }
}

fn copy_attributes(original: &Found, kind: &Kind, copy: &Path) -> io::Result<()> {
    let mut attributes = attributes::read(original)?;
    // The label belongs to the place and not to the image.
    attributes.xattrs.retain(|xattr| xattr.name != "security.selinux");
    attributes::apply(copy, kind, &attributes)
}
