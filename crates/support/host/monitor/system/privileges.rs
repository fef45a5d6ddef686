//! A process's namespaces, IDs, capabilities and seccomp filters.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::architecture::{SYS_KEYCTL, SYS_SECCOMP};
use super::{check, set_option, syscall};

pub const CLONE_NEWNS: i32 = 0x2_0000;
pub const CLONE_NEWUSER: i32 = 0x1000_0000;

const PR_SET_DUMPABLE: i32 = 4;
const PR_SET_KEEPCAPS: i32 = 8;
const PR_CAPBSET_DROP: i32 = 24;
const PR_SET_NO_NEW_PRIVS: i32 = 38;
/// The last capability that every supported kernel has.
const CAP_CHECKPOINT_RESTORE: u64 = 40;
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;
const KEYCTL_JOIN_SESSION_KEYRING: i64 = 1;
const SECCOMP_SET_MODE_FILTER: i64 = 1;
const EINVAL: i32 = 22;
const ENOSYS: i32 = 38;

/// `struct __user_cap_data_struct`. The kernel takes two, the first with the lower 32 bits.
#[repr(C)]
#[derive(Default)]
struct CapabilitySets {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// `struct sock_fprog`.
#[repr(C)]
struct Program {
    length: u16,
    instructions: *const u64,
}

unsafe extern "C" {
    safe fn unshare(flags: i32) -> i32;
    safe fn setns(namespace: i32, kind: i32) -> i32;
    safe fn setresuid(real: u32, effective: u32, saved: u32) -> i32;
    safe fn setresgid(real: u32, effective: u32, saved: u32) -> i32;
    safe fn capget(header: &mut [u32; 2], sets: &mut [CapabilitySets; 2]) -> i32;
    safe fn capset(header: &mut [u32; 2], sets: &[CapabilitySets; 2]) -> i32;
    fn setgroups(count: usize, groups: *const u32) -> i32;
    fn sethostname(name: *const u8, length: usize) -> i32;
}

pub fn create_namespaces(kinds: i32) -> io::Result<()> {
    check(unshare(kinds)).map(drop)
}

pub fn join_namespace(namespace: &File, kind: i32) -> io::Result<()> {
    check(setns(namespace.as_raw_fd(), kind)).map(drop)
}

pub fn set_hostname(name: &str) -> io::Result<()> {
    // SAFETY: the pointer and the length describe the name.
    check(unsafe { sethostname(name.as_ptr(), name.len()) }).map(drop)
}

/// Leaves the host's session keyring for a new one, if the kernel has keyrings.
pub fn leave_session_keyring() -> io::Result<()> {
    // SAFETY: a null name requests an anonymous keyring.
    match check(unsafe { syscall(SYS_KEYCTL, KEYCTL_JOIN_SESSION_KEYRING, 0_usize) } as i32) {
        Err(error) if error.raw_os_error() != Some(ENOSYS) => Err(error),
        _ => Ok(()),
    }
}

/// Closes this process's entries in /proc, and those of its copies, to all without CAP_SYS_PTRACE on the host.
pub fn set_not_dumpable() -> io::Result<()> {
    set_option(PR_SET_DUMPABLE, 0)
}

pub fn set_no_new_privileges() -> io::Result<()> {
    set_option(PR_SET_NO_NEW_PRIVS, 1)
}

pub fn set_groups(groups: &[u32]) -> io::Result<()> {
    // SAFETY: the pointer and the count describe the slice.
    check(unsafe { setgroups(groups.len(), groups.as_ptr()) }).map(drop)
}

/// The process keeps its capabilities, and does not become dumpable.
pub fn switch_user(uid: u32, gid: u32) -> io::Result<()> {
    set_option(PR_SET_KEEPCAPS, 1)?;
    check(setresgid(gid, gid, gid))?;
    check(setresuid(uid, uid, uid))?;
    set_option(PR_SET_KEEPCAPS, 0)?;
    // Changing the user has reset this to the sysctl fs.suid_dumpable.
    set_not_dumpable()?;

    let mut halves = <[CapabilitySets; 2]>::default();
    check(capget(&mut [CAPABILITY_VERSION_3, 0], &mut halves))?;
    for half in &mut halves {
        half.effective = half.permitted;
    }
    check(capset(&mut [CAPABILITY_VERSION_3, 0], &halves)).map(drop)
}

/// Makes `kept` the bounding, permitted and effective set. Without inheritable capabilities, the kernel leaves no ambient ones.
pub fn keep_only_capabilities(kept: u64) -> io::Result<()> {
    for dropped in (0..64).filter(|number| kept & 1 << number == 0) {
        match set_option(PR_CAPBSET_DROP, dropped) {
            // The kernel has no more. For an earlier one, this error is that of a seccomp profile.
            Err(error) if error.raw_os_error() == Some(EINVAL) && dropped > CAP_CHECKPOINT_RESTORE => break,
            outcome => outcome?,
        }
    }

    let halves = [kept as u32, (kept >> 32) as u32].map(|half| CapabilitySets {
        effective: half,
        permitted: half,
        inheritable: 0,
    });
    check(capset(&mut [CAPABILITY_VERSION_3, 0], &halves)).map(drop)
}

/// Needs `no_new_privs` or CAP_SYS_ADMIN.
pub fn add_seccomp_filter(instructions: &[u64], flags: u32) -> io::Result<()> {
    let length =
        u16::try_from(instructions.len()).map_err(|_| io::Error::other("the program is too long"))?;
    let program = Program { length, instructions: instructions.as_ptr() };
    // SAFETY: `program` describes the instructions, which the kernel verifies and copies.
    check(unsafe { syscall(SYS_SECCOMP, SECCOMP_SET_MODE_FILTER, u64::from(flags), &program) } as i32)
        .map(drop)
}
