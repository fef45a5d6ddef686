//! Files by descriptor. A `File` here is often opened with `O_PATH`, and then only names its file.

use std::ffi::{CString, OsStr, OsString, c_char};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

pub use super::architecture::{O_DIRECTORY, O_NOFOLLOW};
use super::{check, ioctl, syscall};

pub const O_RDONLY: i32 = 0;
pub const O_WRONLY: i32 = 1;
pub const O_RDWR: i32 = 2;
pub const O_NOCTTY: i32 = 0o400;
pub const O_NONBLOCK: i32 = 0o4000;
pub const O_PATH: i32 = 0o1000_0000;
pub(super) const O_CLOEXEC: i32 = 0o200_0000;

pub const RESOLVE_NO_XDEV: u64 = 1;
pub const RESOLVE_NO_MAGICLINKS: u64 = 2;
pub const RESOLVE_NO_SYMLINKS: u64 = 4;
pub const RESOLVE_BENEATH: u64 = 8;
pub const RESOLVE_IN_ROOT: u64 = 16;

pub const S_IFMT: u32 = 0o17_0000;
pub const S_IFIFO: u32 = 0o1_0000;
pub const S_IFCHR: u32 = 0o2_0000;

pub const PROC_MAGIC: i64 = 0x9fa0;
pub const DEVPTS_MAGIC: i64 = 0x1cd1;

pub(super) const AT_FDCWD: i32 = -100;
const O_CREAT_EXCL: i32 = 0o300;
const AT_EACCESS: i32 = 0x200;
const X_OK: i32 = 1;
const ST_NODEV: i64 = 4;
const PATH_MAX: usize = 4096;
const SYS_OPENAT2: i64 = 437;
const TIOCSCTTY: u64 = 0x540e;
const TIOCGPTPEER: u64 = 0x5441;
const TIOCSPTLCK: u64 = 0x4004_5431;

/// `struct statfs`.
#[repr(C)]
#[derive(Default)]
pub struct FileSystem {
    pub magic: i64,
    sizes: [i64; 9],
    flags: i64,
    spare: [i64; 4],
}

unsafe extern "C" {
    safe fn fchdir(directory: i32) -> i32;
    safe fn fstatfs(file: i32, status: &mut FileSystem) -> i32;
    fn dup2(from: i32, to: i32) -> i32;
    fn mkdirat(directory: i32, name: *const c_char, mode: u32) -> i32;
    fn mknodat(directory: i32, name: *const c_char, mode: u32, device: u64) -> i32;
    fn symlinkat(target: *const c_char, directory: i32, name: *const c_char) -> i32;
    fn readlinkat(directory: i32, name: *const c_char, buffer: *mut u8, length: usize) -> isize;
    fn faccessat(directory: i32, path: *const c_char, mode: i32, flags: i32) -> i32;
}

pub fn c_string(text: impl AsRef<OsStr>) -> io::Result<CString> {
    Ok(CString::new(text.as_ref().as_bytes())?)
}

/// A path that leads to exactly this open file, while /proc is the host's.
pub fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// # Safety
///
/// `result` must be that of a call which returns a new descriptor.
pub(super) unsafe fn new_file(result: i64) -> io::Result<File> {
    // SAFETY: nothing else owns a new descriptor.
    Ok(unsafe { File::from_raw_fd(check(result as i32)?) })
}

/// Opens an existing file by the `RESOLVE` bits of `rules`. Without a directory, it starts at the working directory.
pub fn open(directory: Option<&File>, path: &Path, flags: i32, rules: u64) -> io::Result<File> {
    open_with_mode(directory, path, flags, 0, rules)
}

pub fn create_file(parent: &File, name: &OsStr, mode: u32) -> io::Result<()> {
    open_with_mode(Some(parent), Path::new(name), O_CREAT_EXCL, mode, 0).map(drop)
}

fn open_with_mode(
    directory: Option<&File>,
    path: &Path,
    flags: i32,
    mode: u32,
    rules: u64,
) -> io::Result<File> {
    let directory = i64::from(directory.map_or(AT_FDCWD, AsRawFd::as_raw_fd));
    let path = c_string(path)?;
    let how = [(flags | O_CLOEXEC) as u64, mode.into(), rules];
    // SAFETY: `how` is a `struct open_how`, and the call returns a new descriptor.
    unsafe { new_file(syscall(SYS_OPENAT2, directory, path.as_ptr(), &how, size_of_val(&how))) }
}

pub fn create_directory(parent: &File, name: &OsStr, mode: u32) -> io::Result<()> {
    // SAFETY: the name ends with NUL.
    check(unsafe { mkdirat(parent.as_raw_fd(), c_string(name)?.as_ptr(), mode) }).map(drop)
}

/// `mode` includes the kind, which may be a regular file too.
pub fn create_node(parent: &File, name: &OsStr, mode: u32, device: u64) -> io::Result<()> {
    // SAFETY: the name ends with NUL.
    check(unsafe { mknodat(parent.as_raw_fd(), c_string(name)?.as_ptr(), mode, device) }).map(drop)
}

pub fn create_link(parent: &File, name: &OsStr, target: &Path) -> io::Result<()> {
    let target = c_string(target)?;
    // SAFETY: both strings end with NUL.
    check(unsafe { symlinkat(target.as_ptr(), parent.as_raw_fd(), c_string(name)?.as_ptr()) }).map(drop)
}

pub fn read_link(link: &File) -> io::Result<PathBuf> {
    let mut target = vec![0; PATH_MAX];
    // SAFETY: the pointer and the length describe `target`.
    let length = unsafe { readlinkat(link.as_raw_fd(), c"".as_ptr(), target.as_mut_ptr(), target.len()) };
    target.truncate(check(length as i32)? as usize);
    Ok(OsString::from_vec(target).into())
}

pub fn change_directory(directory: &File) -> io::Result<()> {
    check(fchdir(directory.as_raw_fd())).map(drop)
}

pub fn check_executable(path: &Path) -> io::Result<()> {
    // SAFETY: the path ends with NUL.
    check(unsafe { faccessat(AT_FDCWD, c_string(path)?.as_ptr(), X_OK, AT_EACCESS) }).map(drop)
}

impl FileSystem {
    pub fn of(file: &File) -> io::Result<Self> {
        let mut status = Self::default();
        check(fstatfs(file.as_raw_fd(), &mut status))?;
        Ok(status)
    }

    pub fn allows_devices(&self) -> bool {
        self.flags & ST_NODEV == 0
    }
}

/// Makes `file` the standard stream with this number.
pub fn replace_stream(stream: RawFd, file: &File) -> io::Result<()> {
    assert!((0..=2).contains(&stream));
    // SAFETY: nothing owns a standard stream, and it stays open.
    check(unsafe { dup2(file.as_raw_fd(), stream) }).map(drop)
}

/// Unlocks a new pseudoterminal, and opens its other side without a path, which a container could redirect.
pub fn open_terminal_peer(master: &File) -> io::Result<File> {
    // SAFETY: this request reads one integer.
    check(unsafe { ioctl(master.as_raw_fd(), TIOCSPTLCK, &0_i32) })?;

    let flags = i64::from(O_RDWR | O_NOCTTY | O_CLOEXEC);
    // SAFETY: this request takes flags, and returns a new descriptor.
    unsafe { new_file(ioctl(master.as_raw_fd(), TIOCGPTPEER, flags).into()) }
}

pub fn set_controlling_terminal(terminal: &File) -> io::Result<()> {
    // SAFETY: this request takes an integer.
    check(unsafe { ioctl(terminal.as_raw_fd(), TIOCSCTTY, 0_i64) }).map(drop)
}
