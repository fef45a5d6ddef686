//! Mounts, and copies of them that are attached nowhere.

use std::ffi::{CStr, c_char};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use super::files::{AT_FDCWD, O_CLOEXEC, c_string, new_file};
use super::{check, syscall};

pub const MS_RDONLY: u64 = 1;
pub const MS_NOSUID: u64 = 2;
pub const MS_NODEV: u64 = 4;
pub const MS_NOEXEC: u64 = 8;
pub const MS_NOATIME: u64 = 1 << 10;
pub const MS_NODIRATIME: u64 = 1 << 11;
pub const MS_BIND: u64 = 1 << 12;
pub const MS_REC: u64 = 1 << 14;
pub const MS_UNBINDABLE: u64 = 1 << 17;
pub const MS_PRIVATE: u64 = 1 << 18;
pub const MS_SLAVE: u64 = 1 << 19;
pub const MS_SHARED: u64 = 1 << 20;
pub const MS_STRICTATIME: u64 = 1 << 24;

pub const ATTR_RDONLY: u64 = 1;
pub const ATTR_NOSUID: u64 = 2;
pub const ATTR_NODEV: u64 = 4;
pub const ATTR_NOEXEC: u64 = 8;
pub const ATTR_NOATIME: u64 = 0x10;
pub const ATTR_STRICTATIME: u64 = 0x20;
pub const ATTR_ALL_ATIME: u64 = 0x70;
pub const ATTR_NODIRATIME: u64 = 0x80;
const ATTR_IDMAP: u64 = 0x10_0000;

const SYS_OPEN_TREE: i64 = 428;
const SYS_MOVE_MOUNT: i64 = 429;
const SYS_FSOPEN: i64 = 430;
const SYS_FSCONFIG: i64 = 431;
const SYS_FSMOUNT: i64 = 432;
const SYS_MOUNT_SETATTR: i64 = 442;

const AT_EMPTY_PATH: i64 = 0x1000;
const AT_RECURSIVE: i64 = 0x8000;
const OPEN_TREE_CLONE: i64 = 1;
const MOVE_MOUNT_BOTH_EMPTY_PATHS: i64 = 0x44;
const FS_CLOEXEC: i64 = 1;
const FSCONFIG_CMD_CREATE: i64 = 6;
const MNT_DETACH: i32 = 2;

unsafe extern "C" {
    #[link_name = "mount"]
    fn c_mount(
        from: *const c_char,
        to: *const c_char,
        kind: *const c_char,
        flags: u64,
        data: *const c_char,
    ) -> i32;
    fn umount2(path: *const c_char, flags: i32) -> i32;
    fn pivot_root(new_root: *const c_char, put_old: *const c_char) -> i32;
}

/// Which mounts of a tree a call applies to.
#[derive(Clone, Copy)]
pub enum Extent {
    TopMount,
    WholeTree,
}

impl Extent {
    fn flag(self) -> i64 {
        match self {
            Self::TopMount => 0,
            Self::WholeTree => AT_RECURSIVE,
        }
    }
}

/// `struct mount_attr`.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

pub fn mount(source: &Path, target: &Path, kind: &str, flags: u64, data: &str) -> io::Result<()> {
    let [source, target, kind, data] =
        [c_string(source)?, c_string(target)?, c_string(kind)?, c_string(data)?];
    // SAFETY: all four strings end with NUL.
    check(unsafe { c_mount(source.as_ptr(), target.as_ptr(), kind.as_ptr(), flags, data.as_ptr()) }).map(drop)
}

pub fn bind(source: &Path, target: &Path, extent: Extent) -> io::Result<()> {
    let flags = match extent {
        Extent::TopMount => MS_BIND,
        Extent::WholeTree => MS_BIND | MS_REC,
    };
    mount(source, target, "", flags, "")
}

pub fn set_propagation(path: &Path, flags: u64) -> io::Result<()> {
    mount(Path::new(""), path, "", flags, "")
}

/// Like `O_PATH`, but it triggers an automount.
pub fn open_source(path: &Path) -> io::Result<File> {
    open_tree(path, 0)
}

/// A bind mount of `path`. Unless it is attached, it is unmounted when it is closed.
pub fn clone_tree(path: &Path, extent: Extent) -> io::Result<File> {
    open_tree(path, OPEN_TREE_CLONE | extent.flag())
}

fn open_tree(path: &Path, flags: i64) -> io::Result<File> {
    let flags = flags | i64::from(O_CLOEXEC);
    // SAFETY: the path ends with NUL, and the call returns a new descriptor.
    unsafe { new_file(syscall(SYS_OPEN_TREE, i64::from(AT_FDCWD), c_string(path)?.as_ptr(), flags)) }
}

pub fn attach(tree: &File, mount_point: &File) -> io::Result<()> {
    let [from, to] = [tree, mount_point].map(|file| i64::from(file.as_raw_fd()));
    let empty = c"".as_ptr();
    // SAFETY: both paths end with NUL.
    check(unsafe { syscall(SYS_MOVE_MOUNT, from, empty, to, empty, MOVE_MOUNT_BOTH_EMPTY_PATHS) } as i32)
        .map(drop)
}

/// A new file system that is mounted nowhere.
pub fn create_detached(kind: &CStr) -> io::Result<File> {
    // SAFETY: the name ends with NUL, the command takes no key or value, and the other calls return new descriptors.
    unsafe {
        let context = new_file(syscall(SYS_FSOPEN, kind.as_ptr(), FS_CLOEXEC))?;
        let number = i64::from(context.as_raw_fd());
        check(syscall(SYS_FSCONFIG, number, FSCONFIG_CMD_CREATE, 0_usize, 0_usize, 0_i64) as i32)?;
        new_file(syscall(SYS_FSMOUNT, number, FS_CLOEXEC, 0_i64))
    }
}

/// Adds `ATTR` bits to the mount whose root is `mount`.
pub fn restrict(mount: &File, set: u64) -> io::Result<()> {
    change_attributes(mount, set, 0, Extent::TopMount)
}

pub fn change_attributes(mount: &File, set: u64, clear: u64, extent: Extent) -> io::Result<()> {
    set_attributes(mount, &Attributes { set, clear, ..Attributes::default() }, extent)
}

/// Makes the files of a tree's top mount appear with the same owners inside `user_namespace` as they have on disk.
pub fn map_ids(tree: &File, user_namespace: &File) -> io::Result<()> {
    let user_namespace = user_namespace.as_raw_fd() as u64;
    set_attributes(
        tree,
        &Attributes { set: ATTR_IDMAP, user_namespace, ..Attributes::default() },
        Extent::TopMount,
    )
}

fn set_attributes(mount: &File, attributes: &Attributes, extent: Extent) -> io::Result<()> {
    let mount = i64::from(mount.as_raw_fd());
    let flags = AT_EMPTY_PATH | extent.flag();
    let size = size_of::<Attributes>();
    // SAFETY: the path ends with NUL, and `size` is that of the attributes.
    check(unsafe { syscall(SYS_MOUNT_SETATTR, mount, c"".as_ptr(), flags, attributes, size) } as i32)
        .map(drop)
}

/// Makes the working directory the root, and puts the old root on top of it.
pub fn pivot_to_working_directory() -> io::Result<()> {
    // SAFETY: both paths end with NUL.
    check(unsafe { pivot_root(c".".as_ptr(), c".".as_ptr()) }).map(drop)
}

pub fn detach(path: &CStr) -> io::Result<()> {
    // SAFETY: the path ends with NUL.
    check(unsafe { umount2(path.as_ptr(), MNT_DETACH) }).map(drop)
}
