//! Seccomp filters for a container's process. The launcher loads them.

use std::io;

use super::plan::Filter;

/// Applies a filter to all threads.
pub const FLAG_TSYNC: u32 = libc::SECCOMP_FILTER_FLAG_TSYNC as u32;
/// Logs every action but "allow".
pub const FLAG_LOG: u32 = libc::SECCOMP_FILTER_FLAG_LOG as u32;
/// Leaves the mitigation of speculative store bypass off.
pub const FLAG_SPEC_ALLOW: u32 = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW as u32;
/// Only fatal signals interrupt the wait for a notification's response.
pub const FLAG_WAIT_KILLABLE_RECV: u32 = libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV as u32;

/// The annotation, of a CRI container and then of its OCI spec, that asks for [`deny_attribute_changes`].
pub const FIXED_ATTRIBUTES_ANNOTATION: &str = "skiff.dev/fixed-file-attributes";

/// System calls from this number on are the same on all architectures.
const FIRST_COMMON_SYSCALL: u32 = 424;
/// Above this are the private calls of x32 and ARM.
const LAST_COMMON_SYSCALL: u32 = 1023;

/// A filter that libseccomp has exported.
pub fn from_exported(program: &[u8], flags: u32) -> io::Result<Filter> {
    let (instructions, []) = program.as_chunks() else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the seccomp program ends inside an instruction",
        ));
    };
    Ok(Filter { instructions: instructions.iter().map(|bytes| u64::from_ne_bytes(*bytes)).collect(), flags })
}

/// A filter that fails system calls newer than `last_known` with ENOSYS. Its error number replaces that of
/// earlier filters, and it allows nothing that they deny.
#[must_use]
pub fn hide_newer_syscalls(last_known: u32) -> Filter {
    let instructions = vec![
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JGE, FIRST_COMMON_SYSCALL.max(last_known + 1), 0, 2),
        instruction(libc::BPF_JMP | libc::BPF_JGT, LAST_COMMON_SYSCALL, 1, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32, 0, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    Filter { instructions, flags: FLAG_SPEC_ALLOW }
}

/// A filter that keeps files in their [projects](crate::mount::project_quota). Outside a user namespace, the kernel lets any owner
/// of a file take it out. A filter cannot read which attributes a call changes, so it denies `chattr` altogether.
#[must_use]
pub fn deny_attribute_changes() -> Filter {
    // Offsets in `struct seccomp_data`. The request is the lower half of the second argument.
    const NUMBER: u32 = 0;
    const ARCHITECTURE: u32 = 4;
    const REQUEST: u32 = 24;
    const IS_64_BIT: u32 = 0x8000_0000;

    const X32: u32 = 0x4000_0000;
    const FILE_SETATTR: u32 = 469;
    const IOCTL_32_BIT: u32 = 54;
    const IOCTL_X32: u32 = X32 | 514;
    const FS_IOC_FSSETXATTR: u32 = 0x401c_5820;
    const FS_IOC_SETFLAGS: u32 = 0x4008_6602;
    const FS_IOC32_SETFLAGS: u32 = 0x4004_6602;

    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
    let skip_if = |value, equal, other| instruction(libc::BPF_JMP | libc::BPF_JEQ, value, equal, other);
    let instructions = vec![
        load(NUMBER),
        skip_if(FILE_SETATTR, 13, 0),
        skip_if(X32 | FILE_SETATTR, 12, 0),
        load(ARCHITECTURE),
        instruction(libc::BPF_JMP | libc::BPF_JSET, IS_64_BIT, 2, 0),
        load(NUMBER),
        skip_if(IOCTL_32_BIT, 3, 7),
        load(NUMBER),
        skip_if(libc::SYS_ioctl as u32, 1, 0),
        skip_if(IOCTL_X32, 0, 4),
        load(REQUEST),
        skip_if(FS_IOC_FSSETXATTR, 3, 0),
        skip_if(FS_IOC_SETFLAGS, 2, 0),
        skip_if(FS_IOC32_SETFLAGS, 1, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
        // Programs expect this of a file system without attributes, and carry on.
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EOPNOTSUPP as u32, 0, 0),
    ];
    Filter { instructions, flags: FLAG_SPEC_ALLOW }
}

/// The bytes of a `struct sock_filter`.
fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> u64 {
    let [code_0, code_1] = (code as u16).to_ne_bytes();
    let [k_0, k_1, k_2, k_3] = k.to_ne_bytes();
    u64::from_ne_bytes([code_0, code_1, jt, jf, k_0, k_1, k_2, k_3])
}
