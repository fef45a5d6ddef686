//! What a copy preserves of an inode, apart from its contents.

use std::os::fd::BorrowedFd;

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, Timespec, Timestamps, UTIME_OMIT, Uid, XattrFlags};
use rustix::io::Errno;

use crate::error::{Action, Limit, Result};
use crate::open::{Status, Time, names, proc_path};

/// The kernel's limit on one attribute's value, and on the list of names.
const ATTRIBUTE_BUFFER: usize = 64 << 10;

pub(crate) struct Metadata {
    /// With the file's type.
    pub mode: u32,
    pub owner: u32,
    pub group: u32,
    pub device: u64,
    pub mtime: Time,
    /// Names and values, in the order of names.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Metadata {
    /// A mount point has no descriptor.
    pub fn of_directory(directory: Option<BorrowedFd>, status: &Status) -> Result<Metadata> {
        match directory {
            Some(directory) => Metadata::read(directory, status),
            None => Ok(Metadata::without_attributes(status)),
        }
    }

    pub fn without_attributes(status: &Status) -> Metadata {
        let Status { mode, owner, group, device, mtime, .. } = *status;
        Metadata { mode, owner, group, device, mtime, attributes: Vec::new() }
    }

    pub fn read(file: BorrowedFd, status: &Status) -> Result<Metadata> {
        let mut metadata = Metadata::without_attributes(status);
        let mut total = 0;
        for name in attribute_names(file)? {
            let mut buffer = vec![0; ATTRIBUTE_BUFFER];
            let read = match fs::fgetxattr(file, &name[..], &mut buffer[..]) {
                Err(Errno::BADF) => fs::getxattr(proc_path(file), &name[..], &mut buffer[..]),
                read => read,
            };
            if read == Err(Errno::NODATA) {
                continue;
            }

            let value = buffer[..read.action("read an extended attribute of")?].to_vec();
            total += name.len() + value.len();
            Limit::Attributes.check(total)?;
            metadata.attributes.push((name, value));
        }
        Ok(metadata)
    }

    /// `file` may be an `O_PATH` descriptor. Calls that refuse those with `EBADF` are repeated through `/proc`.
    pub fn apply(&self, file: BorrowedFd) -> Result<()> {
        // These are from an earlier pass, or from the directory's default ACL.
        for name in attribute_names(file)? {
            match fs::fremovexattr(file, &name[..]) {
                Err(Errno::BADF) => fs::removexattr(proc_path(file), &name[..]),
                removed => removed,
            }
            .action("remove an extended attribute of")?;
        }

        // A change of owner drops capabilities and setuid bits, so it comes before them.
        let (owner, group) = (Uid::from_raw(self.owner), Gid::from_raw(self.group));
        fs::chownat(file, c"", Some(owner), Some(group), AtFlags::EMPTY_PATH).action("set the owner of")?;

        for (name, value) in &self.attributes {
            match fs::fsetxattr(file, &name[..], value, XattrFlags::empty()) {
                Err(Errno::BADF) => fs::setxattr(proc_path(file), &name[..], value, XattrFlags::empty()),
                set => set,
            }
            .action("set an extended attribute of")?;
        }

        if Status::of(file)?.kind() != FileType::Symlink {
            let mode = Mode::from_raw_mode(self.mode);
            match fs::fchmod(file, mode) {
                Err(Errno::BADF) => fs::chmod(proc_path(file), mode),
                set => set,
            }
            .action("set the mode of")?;
        }

        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            last_modification: Timespec { tv_sec: self.mtime.0, tv_nsec: self.mtime.1.into() },
        };
        fs::utimensat(file, c"", &times, AtFlags::EMPTY_PATH).action("set the mtime of")
    }
}

/// Other attributes, such as SELinux labels, belong to the machine or to the file system.
pub(crate) fn is_preserved(name: &[u8]) -> bool {
    match name {
        b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default" => true,
        // XFS shows its ACLs a second time under these names.
        b"trusted.SGI_ACL_FILE" | b"trusted.SGI_ACL_DEFAULT" => false,
        _ => name.starts_with(b"user.") || name.starts_with(b"trusted."),
    }
}

fn attribute_names(file: BorrowedFd) -> Result<Vec<Vec<u8>>> {
    // Most files have none, and need no buffer.
    if fs::flistxattr_query(file) == Ok(0) {
        return Ok(Vec::new());
    }

    let mut buffer = vec![0; ATTRIBUTE_BUFFER];
    let listed = match fs::flistxattr(file, &mut buffer[..]) {
        Err(Errno::BADF) => fs::listxattr(proc_path(file), &mut buffer[..]),
        listed => listed,
    };
    if listed == Err(Errno::NOTSUP) {
        return Ok(Vec::new());
    }

    let listing = &buffer[..listed.action("list the extended attributes of")?];
    let mut preserved: Vec<_> = names(listing).filter(|name| is_preserved(name)).map(Vec::from).collect();
    preserved.sort_unstable();
    Ok(preserved)
}
