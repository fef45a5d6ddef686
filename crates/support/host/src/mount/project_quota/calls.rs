//! The system calls of project quotas, with the kernel's structures from `linux/fs.h`, `linux/quota.h` and `linux/dqblk_xfs.h`.
#![expect(unsafe_code, reason = "neither std nor rustix offers these calls")]

use std::ffi::{CString, c_void};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, Setter, ioctl, opcode};

const FS_IOC_FSGETXATTR: Opcode = opcode::read::<Attributes>(b'X', 31);
const FS_IOC_FSSETXATTR: Opcode = opcode::write::<Attributes>(b'X', 32);
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

const PRJQUOTA: u32 = 2;
const Q_GETQUOTA: u32 = 0x80_0007;
const Q_SETQUOTA: u32 = 0x80_0008;
const Q_XGETQSTATV: u32 = 0x5808;
const FS_QUOTA_PDQ_ENFD: u16 = 0x20;
/// The block and inode limits of a [`Quota`] are valid.
const QIF_LIMITS: u32 = 1 | 4;

/// `struct fsxattr`
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Attributes {
    flags: u32,
    extent_fields: [u32; 2],
    pub project: u32,
    other_fields: [u32; 3],
}

impl Attributes {
    /// `file` is a directory or a regular file: a device's driver would get the request.
    pub fn read(file: &OwnedFd) -> io::Result<Self> {
        // SAFETY: this request writes a `struct fsxattr`, for which all bits are valid.
        Ok(unsafe { ioctl(file, Getter::<FS_IOC_FSGETXATTR, Self>::new()) }?)
    }

    pub fn write(self, file: &OwnedFd) -> io::Result<()> {
        // SAFETY: this request reads a `struct fsxattr`.
        Ok(unsafe { ioctl(file, Setter::<FS_IOC_FSSETXATTR, Self>::new(self)) }?)
    }

    /// Whether what is created in this directory gets its project.
    pub fn is_inherited(self) -> bool {
        self.flags & FS_XFLAG_PROJINHERIT != 0
    }

    pub fn with_project(self, project: u32, is_inherited: bool) -> Self {
        let inheritance = if is_inherited { FS_XFLAG_PROJINHERIT } else { 0 };
        Self { project, flags: self.flags & !FS_XFLAG_PROJINHERIT | inheritance, ..self }
    }
}

/// `struct if_dqblk`. A limit of 0 is none.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(super) struct Quota {
    pub max_kibibytes: u64,
    soft_max_kibibytes: u64,
    pub used_bytes: u64,
    pub max_inodes: u64,
    soft_max_inodes: u64,
    pub used_inodes: u64,
    grace_times: [u64; 2],
    valid_fields: u32,
}

impl Quota {
    /// That of a project on the file system of `file`.
    pub fn read(file: &OwnedFd, project: u32) -> io::Result<Self> {
        let mut quota = Self::default();
        // SAFETY: this command writes a `struct if_dqblk`.
        match unsafe { quotactl(file, Q_GETQUOTA, project, (&raw mut quota).cast()) } {
            // XFS has no entry for an unused project.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.map(|()| quota),
        }
    }

    pub fn set_limits(file: &OwnedFd, project: u32, max_kibibytes: u64, max_inodes: u64) -> io::Result<()> {
        let mut quota = Self { max_kibibytes, max_inodes, valid_fields: QIF_LIMITS, ..Self::default() };
        // SAFETY: this command reads a `struct if_dqblk`.
        unsafe { quotactl(file, Q_SETQUOTA, project, (&raw mut quota).cast()) }
    }

    pub fn limits(&self) -> [u64; 4] {
        [self.max_kibibytes, self.soft_max_kibibytes, self.max_inodes, self.soft_max_inodes]
    }
}

/// `struct fs_quota_statv`
#[repr(C)]
struct State {
    version: i8,
    flags: u16,
    other_fields: [u64; 19],
}

/// Whether the file system of `file` enforces the limits of projects, and does not just count.
pub(super) fn enforces_limits(file: &OwnedFd) -> io::Result<bool> {
    let mut state = State { version: 1, flags: 0, other_fields: [0; 19] };
    // SAFETY: this command reads the version of a `struct fs_quota_statv`, and writes all of it.
    let Err(error) = (unsafe { quotactl(file, Q_XGETQSTATV, 0, (&raw mut state).cast()) }) else {
        return Ok(state.flags & FS_QUOTA_PDQ_ENFD != 0);
    };

    // No kind of quota is on, this kind is not possible there, or the kernel has none.
    match Errno::from_io_error(&error) {
        Some(Errno::NOSYS | Errno::INVAL | Errno::SRCH) => Ok(false),
        _ => Err(error),
    }
}

/// # Safety
///
/// `data` must point to the structure of `command`.
unsafe fn quotactl(file: &OwnedFd, command: u32, project: u32, data: *mut c_void) -> io::Result<()> {
    let command = command << 8 | PRJQUOTA;
    // SAFETY: the caller vouches for `data`.
    if unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, project, data) } == 0 {
        return Ok(());
    }

    // Before Linux 5.14, the file system must be named by its device.
    let error = io::Error::last_os_error();
    if Errno::from_io_error(&error) != Some(Errno::NOSYS) {
        return Err(error);
    }
    let Some(device) = device_of(file) else { return Err(error) };
    // SAFETY: as above, and `device` is terminated.
    if unsafe { libc::syscall(libc::SYS_quotactl, command, device.as_ptr(), project, data) } == 0 {
        return Ok(());
    }
    Err(io::Error::last_os_error())
}

/// The node in `/dev` of the device that a file is on; `None` if there is none, as in a container.
fn device_of(file: &OwnedFd) -> Option<CString> {
    let number = rustix::fs::fstat(file).ok()?.st_dev;
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let properties = offload::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/uevent")).ok()?;
    let name = properties.lines().find_map(|line| line.strip_prefix("DEVNAME="))?;

    let path = CString::new(format!("/dev/{name}")).ok()?;
    (rustix::fs::stat(&path).ok()?.st_rdev == number).then_some(path)
}

const _: () = assert!(size_of::<Attributes>() == 28 && size_of::<Quota>() == 72 && size_of::<State>() == 160);
