//! Performs one pass of changes on a private tree. The changes may be hostile.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, IFlags, Mode, OFlags};
use rustix::io::Errno;

use crate::blocks::{BLOCK, punch};
use crate::change::Change;
use crate::error::{Action, Error, Limit, Result};
use crate::metadata::Metadata;
use crate::open::{DIRECTORY, Status, list, names, open_beneath, proc_path, push_name, reopen};
use crate::scan::Index;

const LONGEST_NAME: usize = 255;

pub(crate) struct Applier<'a> {
    root: BorrowedFd<'a>,
    /// Of this tree. It is told which blocks are written.
    index: &'a mut Index,
    /// The entered directories, each with the length of its path.
    directories: Vec<(OwnedFd, usize)>,
    /// Of the entry that is being changed.
    path: Vec<u8>,
    file: Option<OpenFile>,
    is_finished: bool,
}

struct OpenFile {
    file: File,
    size: u64,
}

impl<'a> Applier<'a> {
    pub fn new(root: BorrowedFd<'a>, index: &'a mut Index) -> Applier<'a> {
        Applier { root, index, directories: Vec::new(), path: Vec::new(), file: None, is_finished: false }
    }

    /// Whether the root was left.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub fn apply(&mut self, change: Change) -> Result<()> {
        let applied = match self.file.take() {
            Some(file) => self.change_file(file, change),
            None => self.change_directory(change),
        };
        applied.map_err(|error| error.at(&self.path))
    }

    fn change_directory(&mut self, change: Change) -> Result<()> {
        let Some((directory, path_length)) = self.directories.last() else {
            if self.is_finished || !matches!(change, Change::Enter { name: b"" }) {
                return Err(Error::invalid("a change is outside the root"));
            }
            self.directories.push((self.root.try_clone_to_owned().action("open")?, 0));
            return Ok(());
        };
        let directory = directory.as_fd();

        self.path.truncate(*path_length);
        if let Change::Enter { name }
        | Change::Remove { name }
        | Change::Link { name, .. }
        | Change::Special { name, .. }
        | Change::Open { name, .. } = change
        {
            check_name(name)?;
            push_name(&mut self.path, name);
            Limit::Path.check(self.path.len())?;
        }

        match change {
            Change::Enter { name } => {
                Limit::Depth.check(self.directories.len())?;
                let entered = enter(directory, name)?;
                self.directories.push((entered, self.path.len()));
            }
            Change::Retain { listing } => retain(directory, listing)?,
            Change::Leave(metadata) => {
                metadata.apply(directory)?;
                self.directories.pop();
                self.is_finished = self.directories.is_empty();
            }
            Change::Remove { name } => remove(directory, name)?,
            Change::Link { name, original } => link(self.root, original, directory, name)?,
            Change::Special { name, target, metadata } => create_special(directory, name, target, &metadata)?,
            Change::Open { name, size, is_patch } => {
                let (file, patched) = open_file(directory, name, is_patch)?;
                self.index.start_writing(&self.path, patched.as_ref());
                if patched.is_some_and(|status| size < status.size) {
                    self.index.forget_block(&self.path, size);
                }
                fs::ftruncate(&file, size).action("set the size of")?;
                self.file = Some(OpenFile { file, size });
            }
            _ => return Err(Error::invalid("contents are outside a file")),
        }
        Ok(())
    }

    fn change_file(&mut self, open: OpenFile, change: Change) -> Result<()> {
        match change {
            Change::Write { offset, bytes } => {
                let length = bytes.len() as u64;
                if offset.saturating_add(length) > open.size || offset % BLOCK + length > BLOCK {
                    return Err(Error::invalid("a write is outside its file or its block"));
                }
                self.index.forget_block(&self.path, offset);
                open.file.write_all_at(bytes, offset).action("write")?;
            }
            Change::Clear { offset } => {
                if offset >= open.size || offset % BLOCK != 0 {
                    return Err(Error::invalid("a hole is outside its file or its block"));
                }
                self.index.forget_block(&self.path, offset);
                punch(&open.file, offset, BLOCK)?;
            }
            Change::Reflink(source) => reflink(source, &open.file).action("clone")?,
            Change::Close(metadata) => return metadata.apply(open.file.as_fd()),
            _ => return Err(Error::invalid("a file is not closed")),
        }
        self.file = Some(open);
        Ok(())
    }
}

fn check_name(name: &[u8]) -> Result<()> {
    if matches!(name, b"" | b"." | b"..")
        || name.len() > LONGEST_NAME
        || name.contains(&b'/')
        || name.contains(&0)
    {
        return Err(Error::invalid("a name is not a valid file name"));
    }
    Ok(())
}

fn enter(directory: BorrowedFd, name: &[u8]) -> Result<OwnedFd> {
    match open_beneath(directory, name, DIRECTORY) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
        opened => return opened.action("open"),
    }
    replace(directory, name, &|| fs::mkdirat(directory, name, Mode::RWXU))?;
    open_beneath(directory, name, DIRECTORY).action("open")
}

fn retain(directory: BorrowedFd, listing: &[u8]) -> Result<()> {
    let mut wanted = names(listing).peekable();
    for name in names(&list(directory, 0)?) {
        while wanted.next_if(|next| *next < name).is_some() {}
        if wanted.peek() != Some(&name) {
            remove(directory, name)?;
        }
    }
    Ok(())
}

fn remove(directory: BorrowedFd, name: &[u8]) -> Result<()> {
    match fs::unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => {
            let path = Path::new(&proc_path(directory)).join(OsStr::from_bytes(name));
            host::files::remove::remove_tree(&path).action("remove")
        }
        removed => removed.action("remove"),
    }
}

/// Calls `create`, and again after removing the entry if there is one.
fn replace<T>(directory: BorrowedFd, name: &[u8], create: &dyn Fn() -> Result<T, Errno>) -> Result<T> {
    match create() {
        Err(Errno::EXIST) => remove(directory, name)?,
        created => return created.action("create"),
    }
    create().action("create")
}

fn link(root: BorrowedFd, original: &[u8], directory: BorrowedFd, name: &[u8]) -> Result<()> {
    Limit::Path.check(original.len())?;
    let mut parts = original.rsplitn(2, |byte| *byte == b'/');
    let (original_name, parent) = (parts.next().unwrap_or_default(), parts.next().unwrap_or(b"."));
    original.split(|byte| *byte == b'/').try_for_each(check_name)?;

    let parent = open_beneath(root, parent, DIRECTORY).action("find the original of")?;
    replace(directory, name, &|| fs::linkat(&parent, original_name, directory, name, AtFlags::empty()))
}

fn create_special(directory: BorrowedFd, name: &[u8], target: &[u8], metadata: &Metadata) -> Result<()> {
    Limit::Path.check(target.len())?;
    match FileType::from_raw_mode(metadata.mode) {
        FileType::Symlink => replace(directory, name, &|| fs::symlinkat(target, directory, name))?,
        kind @ (FileType::Fifo | FileType::Socket | FileType::CharacterDevice | FileType::BlockDevice) => {
            replace(directory, name, &|| fs::mknodat(directory, name, kind, Mode::empty(), metadata.device))?;
        }
        _ => return Err(Error::invalid("a special file has another type")),
    }
    metadata.apply(open_beneath(directory, name, OFlags::PATH).action("open")?.as_fd())
}

/// For a patch, also returns the file's status.
fn open_file(directory: BorrowedFd, name: &[u8], is_patch: bool) -> Result<(File, Option<Status>)> {
    if !is_patch {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        return Ok((replace(directory, name, &|| open_beneath(directory, name, flags))?.into(), None));
    }

    let handle = open_beneath(directory, name, OFlags::PATH).action("open")?;
    let status = Status::of(handle.as_fd())?;
    if status.kind() != FileType::RegularFile {
        return Err(Error::invalid("only a regular file can be patched"));
    }
    Ok((reopen(handle.as_fd(), OFlags::WRONLY)?, Some(status)))
}

fn reflink(source: &File, target: &File) -> Result<(), Errno> {
    match fs::ioctl_ficlone(target, source) {
        Err(Errno::INVAL) => {}
        cloned => return cloned,
    }

    // btrfs clones only between files that agree on `chattr +C`, which is common for databases.
    let mut flags = fs::ioctl_getflags(target)?;
    flags.set(IFlags::NOCOW, fs::ioctl_getflags(source)?.contains(IFlags::NOCOW));
    fs::ioctl_setflags(target, flags)?;
    fs::ioctl_ficlone(target, source)
}
